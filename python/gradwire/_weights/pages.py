"""Memory for a file of a store that can be freed piece by piece."""

from __future__ import annotations

import contextlib
import mmap
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from typing_extensions import Self


class Pages(mmap.mmap):
    """Private anonymous memory of at least one byte."""

    def __new__(cls, size: int) -> Self:
        pages = super().__new__(cls, -1, size, flags=mmap.MAP_PRIVATE)
        with contextlib.suppress(AttributeError, OSError):  # fewer page faults, where there are any
            pages.madvise(mmap.MADV_HUGEPAGE)
        return pages

    def release(self, offset: int, size: int) -> None:
        """Give the whole pages of a range back to the system. Their content is lost."""
        start = -(-offset // mmap.PAGESIZE) * mmap.PAGESIZE
        end = (offset + size) // mmap.PAGESIZE * mmap.PAGESIZE
        if start < end:
            with contextlib.suppress(OSError):  # locked memory stays
                self.madvise(mmap.MADV_DONTNEED, start, end - start)
