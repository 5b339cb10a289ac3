"""What each step of the hybrid Huffman codec saves, in real frames.

No option turns a step off, so each step gets an input that leaves it nothing to gain.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import gradwire
import numpy as np
from numpy.typing import NDArray

from bench.common.command import RoundTripError
from bench.common.samples import Tensor

Bits = NDArray[Any]

_CHUNK_ELEMENTS, _BLOCK_VALUES = 65_536, 16_384  # See docs/spec/format.md, section 15.

METHOD = """\
No option turns a step off, so these are frames of transformed inputs. Each column adds a step.

- *zeros apart* is the nonzero values as they are, plus the cost of the zeros' locations. That \
cost is the `dhuff` frame minus a `dhuff` frame of only the nonzero values, whose blocks end at \
other places.
- *Huffman* is `dhuff` after shuffling each tensor's nonzero values. The zeros stay in place, and \
all blocks get the same distribution, so neither a local code nor prediction can gain.
- *code per block* is `dhuff` after shuffling the nonzero values only within each block of 16,384. \
A block keeps its histogram, but a value's neighbors no longer predict it.
- *prediction* is `dhuff` on the gradient itself, and *fixed tables* is `hhuff`.

The method slightly favors the later columns. A shuffled block still has only 15 residuals and an \
escape, and its encoder can take the running mean where a constant would be smaller."""


def frame_bytes(tensor: Tensor, method: str) -> int:
    """Return the size of the tensor's frame, after verifying its round trip."""
    frame = gradwire.compress(tensor.bits, dtype=tensor.dtype.lower(), method=method)
    if not np.array_equal(gradwire.decompress(frame).view(tensor.bits.dtype), tensor.bits):
        raise RoundTripError(f"{tensor.name} with {method}: other bytes came back")
    return len(frame)


def is_nonzero(bits: Bits) -> NDArray[np.bool_]:
    """Mark the values other than +0.0 and -0.0."""
    return np.asarray(bits << 1 != 0)


def _pieces(array: Bits, length: int) -> Iterator[Bits]:
    return (array[start : start + length] for start in range(0, array.size, length))


def shuffled(bits: Bits, *, within_blocks: bool) -> Bits:
    """Return a flat copy in which the nonzero values have changed places, and the zeros not."""
    result, generator = bits.flatten(), np.random.default_rng(0)
    for part in _pieces(result, _CHUNK_ELEMENTS) if within_blocks else [result]:
        mask = is_nonzero(part)
        values = part[mask]
        for block in _pieces(values, _BLOCK_VALUES) if within_blocks else [values]:
            generator.shuffle(block)
        part[mask] = values
    return result


def step_sizes(tensor: Tensor) -> dict[str, int]:
    """Return the tensor's bytes after each step, as METHOD describes them."""

    def dhuff(bits: Bits) -> int:
        return frame_bytes(tensor._replace(shape=bits.shape, bits=bits), "dhuff")

    whole, values = dhuff(tensor.bits), tensor.bits[is_nonzero(tensor.bits)]
    return {
        "zeros apart": values.nbytes + whole - dhuff(values),
        "Huffman": dhuff(shuffled(tensor.bits, within_blocks=False).reshape(tensor.shape)),
        "code per block": dhuff(shuffled(tensor.bits, within_blocks=True).reshape(tensor.shape)),
        "prediction": whole,
        "fixed tables": frame_bytes(tensor, "hhuff"),
    }


def location_sizes(tensor: Tensor) -> dict[str, int]:
    """Return the bytes of `hhuff` with each form of the zeros' locations."""
    forms = ("runs", "bitmap", "auto")
    return {f"`zeros={form}`": frame_bytes(tensor, f"hhuff(zeros={form})") for form in forms}
