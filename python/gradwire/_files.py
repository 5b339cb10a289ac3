"""Local files: their paths, and replacing them atomically."""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import re
import secrets
from pathlib import Path
from typing import Any

from gradwire._places import errors_name
from gradwire.errors import ArgumentError


def url_of(path: Any) -> str | None:
    """The URL that a path stands for, if it is one."""
    text = os.fsdecode(path)
    return text if "://" in text else None


def local_path(path: Any) -> Path:
    """Expand ``~``, and refuse a URL that ``Path`` has turned into a relative path.

    A place that exists under the literal name is still found there.
    """
    text = os.fsdecode(path)
    expanded = os.path.expanduser(text)
    if os.path.lexists(text) and not os.path.lexists(expanded):
        return Path(text)
    scheme = re.match(r"([a-z][a-z0-9+]+:)/", text)
    if scheme and not os.path.isdir(scheme[1]):
        raise ArgumentError(f"{text} looks like a URL that lost a slash in Path(); pass it as str")
    return Path(expanded)


def temporary_name(name: str) -> str:
    return f".{name}.{secrets.token_hex(4)}.tmp"


def write_atomically(path: Path, data: bytes | memoryview | mmap.mmap) -> None:
    temporary = path.with_name(temporary_name(path.name))
    with errors_name(path):
        try:
            with open(temporary, "xb") as file:
                with contextlib.suppress(OSError):  # a new file, or a file system without modes
                    os.fchmod(file.fileno(), path.stat().st_mode & 0o777)
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            os.replace(temporary, path)
        except BaseException:
            with contextlib.suppress(OSError):
                temporary.unlink()
            raise
        _sync_folder(path.parent)


def _sync_folder(folder: Path) -> None:
    """Make a rename durable, so that a manifest never outlives the files that it lists."""
    try:
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:  # some network and FUSE file systems cannot sync a folder
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS, errno.EACCES):
            raise
