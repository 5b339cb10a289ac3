"""Recognizing that the process is running out of file descriptors."""

from __future__ import annotations

import errno
import os
import resource
from pathlib import Path

SHORTAGE = os.strerror(errno.EMFILE)  #: occurs in every message about one
_MARGIN = 8  # for a group's listeners and pollers, and for the file of a store


def descriptor_shortage(needed: int) -> str:
    """Describe the shortage if the process cannot open this many more files, or return ""."""
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    try:
        used = len(list(Path("/dev/fd").iterdir()))
    except OSError as error:
        used = limit if error.errno == errno.EMFILE else 0
    if limit == resource.RLIM_INFINITY or used + needed + _MARGIN <= limit:
        return ""
    return f"{SHORTAGE}: {used} of {limit} are in use; raise the hard limit (ulimit -Hn)"
