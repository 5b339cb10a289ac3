"""The memory that this process has in use, on Linux. It includes arrays that bypass malloc."""

import ctypes
import gc
import re
from collections.abc import Callable
from pathlib import Path


def bytes_in_use() -> int:
    """Return the resident memory, once glibc has given back what it had free.

    Pages of files do not count, because the kernel loads and drops them at any time.
    """
    gc.collect()
    if (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)) is not None:
        trim(0)
    return _status("RssAnon") + _status("RssShmem")


def peak_growth(call: Callable[[], object]) -> int:
    """Return by how much a call raises the resident memory at most, beyond what is in use."""
    before = bytes_in_use() + _status("RssFile")
    Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
    call()
    return _status("VmHWM") - before


def _status(field: str) -> int:
    (kib,) = re.findall(rf"{field}:\s+(\d+)", Path("/proc/self/status").read_text())
    return 1024 * int(kib)
