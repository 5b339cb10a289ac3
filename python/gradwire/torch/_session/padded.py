"""A lossy method's saved bytes, padded to a size that does not depend on the step.

They end in their length without the padding, the rank and the world size that saved them.
"""

from __future__ import annotations

import struct
from typing import Any

import numpy as np
import torch

from gradwire.errors import ArgumentError
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._lossy import saving

_FOOTER = struct.Struct("<QII8s")
_MAGIC = b"GWPADDED"


def size_of(lossy: LossyReducer) -> int:
    names = lossy.passes.names
    without_momentum = {names[t] for t in lossy.passes.loop.status(range(len(names))).under_adam}
    bound = saving.saved_bound(lossy.means, lossy.names.parameters(), without_momentum)
    return max(lossy.means.state.saved_size, bound) + _FOOTER.size


def write(lossy: LossyReducer, zeros: np.ndarray) -> None:
    """Call it inside ``saved_loop.settled``, with as many zeros as ``size_of`` says."""
    means = lossy.means
    means.state.save_into(zeros)
    footer = means.state.saved_size, means.rank, means.world, _MAGIC
    _FOOTER.pack_into(zeros.data, -_FOOTER.size, *footer)


def read_footer(tensor: Any) -> tuple[int, int, int]:
    """Return length, rank and world; the last two are 0 for a tensor without padding."""
    if not isinstance(tensor, torch.Tensor) or tensor.dtype != torch.uint8 or tensor.dim() != 1:
        raise ArgumentError("state: expected the tensor of bytes that state_dict gave")
    tail = bytes(tensor[-_FOOTER.size :].cpu().numpy())
    if len(tail) < _FOOTER.size or not tail.endswith(_MAGIC):
        return len(tensor), 0, 0
    length, rank, world, _ = _FOOTER.unpack(tail)
    return length, rank, world


def unpadded(tensor: Any) -> np.ndarray:
    length, _, _ = read_footer(tensor)
    return np.ascontiguousarray(tensor[:length].cpu().numpy())
