"""Returns the heap's free pages to the system."""

from __future__ import annotations

import ctypes

_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # Only glibc has it, and needs it.


def release_free_pages() -> None:
    """The ranks' small objects split the blocks that a pass has freed, so the next takes others."""
    if _trim:
        _trim(ctypes.c_size_t(0))
