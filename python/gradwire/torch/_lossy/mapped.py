"""Arrays of the size of a model, whose memory no allocator keeps afterwards."""

from __future__ import annotations

import contextlib
import mmap
import weakref

import numpy as np

_LEAST_MAPPED_BYTES = 2**20
_not_inherited: weakref.WeakSet[mmap.mmap] = weakref.WeakSet()


def zero_bytes(size: int, *, is_inherited: bool = True) -> np.ndarray:
    """Many zeros take no memory until they are written to.

    is_inherited: if False, a data loader's worker may find zeros again, and must not use them.
    """
    if size < _LEAST_MAPPED_BYTES:
        return np.zeros(size, np.uint8)
    memory = mmap.mmap(-1, size, access=mmap.ACCESS_COPY)
    if not is_inherited:
        _not_inherited.add(memory)
    return np.frombuffer(memory, np.uint8)


def release_in_child() -> None:
    """Free the arrays that a data loader's worker must not keep. Call it right after the fork."""
    for memory in _not_inherited:
        with contextlib.suppress(OSError):  # The kernel refuses this for locked pages.
            memory.madvise(mmap.MADV_DONTNEED)
