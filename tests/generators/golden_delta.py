"""Golden frames of deltas: each is made with what another golden frame restores as its reference.

In: the golden frames. Out: names, frames, rows of the manifest, which name the frames that hold
their references.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import gradwire
import numpy as np

Digest = Callable[[bytes], str]
FOLDER = Path(__file__).resolve().parents[2] / "tests" / "golden"
CHUNK = 65536  #: elements
#: by name of the delta: frame of the reference, one element in so many moves, by up to so much
MOVED = {
    "bf16": ("bf16-level2-huffman-hybrid", 20, 2),
    "bf16-many": ("bf16-level2-huffman-hybrid", 2, 1),
    "f16": ("f16-level2-huffman-hybrid", 30, 3),
    "f32": ("f32-level2-huffman-hybrid", 10, 5000),
    "f32-chunks": ("several-chunks-f32", 500, 9),
    "f64": ("f64-level2-huffman-hybrid", 10, 2**40),
    "special-bits": ("special-bits-bf16", 3, 2),
    "f8_e4m3": ("f8_e4m3-huffman", 20, 1),
    "f8_e5m2": ("f8_e5m2-huffman", 20, 1),
    "i8": ("i8-huffman", 20, 2),
    "u16": ("u16-huffman", 20, 2),
    "i32": ("i32-huffman", 20, 60),
    "u64": ("u64-huffman", 20, 60),
    "same": ("bf16-level2-huffman-hybrid", 0, 0),
}
#: by name of a delta that may be off: frame of the reference, by how much
WITHIN = {
    "grid-bf16": ("bf16-level2-huffman-hybrid", 1e-4),
    "grid-f16": ("f16-level2-huffman-hybrid", 1e-5),
    "grid-f32": ("f32-level2-huffman-hybrid", 1e-4),
    "grid-f64": ("f64-level2-huffman-hybrid", 1e-6),
    "grid-special-bits": ("special-bits-bf16", 1e-4),
}


def _words(array: Any) -> Any:
    return array.reshape(-1).view(f"u{array.itemsize}")


def _moved(reference: Any, rarity: int, most: int, seed: int) -> Any:
    """A later version: some elements are a few of their own steps away."""
    random = np.random.default_rng(seed)
    result = reference.copy()
    if rarity == 0:
        return result
    words = _words(result)
    moves = random.integers(rarity, size=words.size) == 0
    by = random.integers(1, most + 1, words.size).astype(words.dtype)
    up = random.integers(2, size=words.size) == 0
    words[moves & up] += by[moves & up]
    words[moves & ~up] -= by[moves & ~up]
    return result


def _drifted(reference: Any, error: float) -> Any:
    """A later version: all elements move by some errors; one becomes infinite."""
    by = np.random.default_rng(7).normal(0, 2 * error, reference.shape)
    with np.errstate(invalid="ignore"):
        result = (reference.astype(np.float64) + by).astype(reference.dtype)
    result.reshape(-1)[5] = np.inf
    return result


def _with_noise(reference: Any) -> Any:
    """A last chunk in which nothing is alike; the others stay."""
    result = reference.copy()
    last = _words(result)[(result.size - 1) // CHUNK * CHUNK :]
    noise = np.random.default_rng(9).integers(256, size=last.nbytes, dtype=np.uint8)
    last[:] = noise.view(last.dtype)
    return result


def _row(frame: bytes, reference: str, digest: Digest) -> dict[str, Any]:
    held = gradwire.decompress((FOLDER / reference).read_bytes())
    decoded = gradwire.decompress(frame, reference=held).tobytes()
    return {"reference": reference, "frame_xxh3": digest(frame), "decoded_xxh3": digest(decoded)}


def _frames() -> Iterator[tuple[str, bytes, str]]:
    restored = {
        source: gradwire.decompress((FOLDER / f"{source}.gw").read_bytes())
        for source, _, _ in MOVED.values()
    }
    for seed, (name, (source, rarity, most)) in enumerate(MOVED.items()):
        reference = restored[source]
        frame = gradwire.compress(_moved(reference, rarity, most, seed), reference=reference)
        yield name, frame, source
    reference = restored["bf16-level2-huffman-hybrid"]
    bare = gradwire.compress(_moved(reference, 20, 2, 50), reference=reference, checksum=False)
    yield "no-checksum", bare, "bf16-level2-huffman-hybrid"
    chunks = restored["several-chunks-f32"]
    noise = gradwire.compress(_with_noise(chunks), reference=chunks)
    yield "stored-chunk", noise, "several-chunks-f32"
    for name, (source, error) in WITHIN.items():
        reference = gradwire.decompress((FOLDER / f"{source}.gw").read_bytes())
        method = f"delta_dnn(error={error})"
        yield (
            name,
            gradwire.compress(_drifted(reference, error), reference=reference, method=method),
            source,
        )


def delta_frames(digest: Digest) -> Iterator[tuple[str, bytes, dict[str, Any]]]:
    """Yield names, frames and rows of the manifest."""
    for name, frame, source in _frames():
        yield f"delta-{name}", frame, _row(frame, f"{source}.gw", digest)
