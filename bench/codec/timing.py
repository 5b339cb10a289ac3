"""Speeds of gradwire and of other codecs on the same tensors, in turn.

In: tensors, peers, levels. Out: for each contender its size fraction and its best speeds both ways.
Assumes: a build of the command line tool, which times gradwire.
Times are CPU times. A peer's are those of the process, because some code in a thread of their own.
"""

from __future__ import annotations

import ctypes
import time
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from bench.codec import peers
from bench.codec.peers import Peer, Piece
from bench.common import command, samples

LEVELS = (0, 1, 2, 3)
#: These are the specs of gradwire's contenders.
OURS = {
    **{f"level {level}": f"lossless(level={level})" for level in LEVELS},
    **{spec: spec for spec in ("dhuff", "hhuff")},
}
MEMCPY = "memcpy"
MEMCPY_BYTES = 64 << 20
RUNS = 3  #: of each contender in a round; the tool, which starts anew, is at its speed in the third
M_TRIM_THRESHOLD, M_MMAP_MAX = -1, -4  #: of glibc's malloc.h


class Result(NamedTuple):
    size_fraction: float
    encode: float  # bytes a second
    decode: float

    def or_better(self, other: Result) -> Result:
        return Result(
            self.size_fraction, max(self.encode, other.encode), max(self.decode, other.decode)
        )


class Rival(NamedTuple):
    """A peer and its data: copies of the file's pieces, in the grouping that suits it."""

    peer: Peer
    pieces: list[Piece]


def keep_freed_memory() -> None:
    """Let malloc keep what is freed, so that nobody's time has the faults of fresh pages in it."""
    library = ctypes.CDLL(None)
    library.mallopt(M_MMAP_MAX, 0)
    library.mallopt(M_TRIM_THRESHOLD, 2**31 - 1)


def measure(path: Path, others: dict[str, Peer], rounds: int, mebibytes: int) -> dict[str, Result]:
    """Time all contenders in turn, round by round; the best run of each counts."""
    rivals = find_rivals(samples.read_tensors(path), others, mebibytes << 20)
    best: dict[str, Result] = {}

    def note(name: str, result: Result) -> None:
        best[name] = result.or_better(best.get(name, result))

    for _ in range(rounds):
        note(MEMCPY, time_memcpy())
        for name, spec in OURS.items():
            speed = command.speed(path, spec, RUNS, f"{mebibytes}M")
            note(MEMCPY, Result(1.0, speed.memcpy, speed.memcpy))
            note(name, Result(speed.size_fraction, speed.compress, speed.decompress))
        for name, rival in rivals.items():
            for _ in range(RUNS):
                note(name, time_rival(name, rival))
    return best


def find_rivals(
    tensors: list[samples.Tensor], others: dict[str, Peer], least_bytes: int
) -> dict[str, Rival]:
    """Give each peer that takes the tensors the grouping with which it is smaller."""
    groupings = peers.groupings(tensors)
    copies = -(-least_bytes // sum(piece.bits.nbytes for piece in groupings[0]))
    repeated = [
        [Piece(piece.bits.copy(), piece.dtype) for _ in range(copies) for piece in pieces]
        for pieces in groupings
    ]
    rivals = {}
    for name, peer in others.items():
        sizes = [peers.size_of(peer, pieces) for pieces in groupings]
        known = [(size, i) for i, size in enumerate(sizes) if size is not None]
        if known:
            rivals[name] = Rival(peer, repeated[min(known)[1]])
    return rivals


def time_rival(name: str, rival: Rival) -> Result:
    """Encode everything, then decode everything; raises RoundTripError if other bytes come back."""
    peer, pieces = rival
    start = time.process_time()
    frames = [peer.encode(bits, dtype) for bits, dtype in pieces]
    encoded = time.process_time()
    restored = [
        peer.decode(frame, piece.dtype) for frame, piece in zip(frames, pieces, strict=True)
    ]
    decoded = time.process_time()
    if not all(map(is_same, restored, pieces)):
        raise command.RoundTripError(f"{name}: other bytes came back")
    n = sum(piece.bits.nbytes for piece in pieces)
    return Result(sum(map(len, frames)) / n, n / (encoded - start), n / (decoded - encoded))


def is_same(restored: Any, piece: Piece) -> bool:
    return np.array_equal(np.frombuffer(restored, np.uint8), piece.bits.view(np.uint8))


def time_memcpy() -> Result:
    """One call over touched memory."""
    source, out = np.ones(MEMCPY_BYTES, np.uint8), np.ones(MEMCPY_BYTES, np.uint8)
    start = time.process_time()
    np.copyto(out, source)
    speed = MEMCPY_BYTES / (time.process_time() - start)
    return Result(1.0, speed, speed)
