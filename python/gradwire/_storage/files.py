"""Local files: their paths, and replacing them atomically."""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import re
import secrets
import urllib.parse
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

from gradwire import _core
from gradwire._storage.places import errors_name
from gradwire.errors import ArgumentError


def url_of(path: Any) -> str | None:
    """The URL that a path stands for, if it is one of another scheme than ``file``."""
    text = os.fsdecode(path)
    return text if "://" in text and not text.startswith("file://") else None


def _path_of_file_url(url: str) -> str:
    escaped = re.sub(r"^file://(localhost(?=/))?", "", url)
    place = escaped[: (escaped + "/").find("/", max(escaped.rfind("%"), 0))]
    decoded, decoded_place = (
        os.fsdecode(urllib.parse.unquote_to_bytes(os.fsencode(x.replace("%00", "%2500"))))
        for x in (escaped, place)
    )
    return escaped if os.path.exists(place) and not os.path.exists(decoded_place) else decoded


def local_path(path: Any) -> Path:
    """Expand ``~`` and file URLs, and refuse a URL that ``Path`` has made a relative path.

    A place that exists under the literal name is still found there.
    """
    text = os.fsdecode(path)
    if text.startswith("file://"):
        text = _path_of_file_url(text)
    expanded = os.path.expanduser(text)
    if os.path.lexists(text) and not os.path.lexists(expanded):
        return Path(text)
    scheme = re.match(r"([a-z][a-z0-9+]+:)/", text)
    if scheme and not os.path.isdir(scheme[1]):
        raise ArgumentError(f"{text} looks like a URL that lost a slash in Path(); pass it as str")
    return Path(expanded)


def temporary_name(name: str) -> str:
    return f".{name}.{secrets.token_hex(4)}.tmp"


def write_atomically(
    path: Path, data: bytes | memoryview | mmap.mmap, *, may_overwrite: bool = False
) -> None:
    """may_overwrite: on a mount without rename, write over an existing file rather than fail."""
    with (
        errors_name(path),
        replacing(is_atomic=not may_overwrite) as files,
        staged(files, path) as file,
    ):
        file.write(data)


@contextlib.contextmanager
def replacing(
    locked_folder: Path | str = "", *, is_atomic: bool = False
) -> Iterator[_core.StagedFiles]:
    """Give the files that the block stages their names, unless it raises."""
    files = _core.StagedFiles(locked_folder)
    try:
        yield files
        files.commit(is_atomic)
    finally:
        files.discard()


@contextlib.contextmanager
def staged(
    files: _core.StagedFiles,
    path: Path,
    *,
    like: Path | None = None,
    mode: int | None = None,
    is_locked: bool = False,
) -> Iterator[IO[bytes]]:
    """Open a temporary file that will become ``path``, with the access rights of that file.

    A new file gets those of ``like``, or else ``mode``. is_locked: other writers are kept out.
    """
    # Locks may be local to each machine, so machines that save the same file use different names.
    owner = "" if is_locked else ascii(os.uname().nodename)
    like = path if path.exists() else like
    initial = 0o666 if like is None and mode is None else 0o600
    descriptor, temporary = _core.create_temporary_for(path, initial, owner, files.has_temporary)
    try:
        if like is not None and not _core.copy_access(like, descriptor):
            problem = "its owner or group cannot be kept, so they may be unable to read it"
            warnings.warn(f"{path}: {problem}", stacklevel=2)
        if like is None and mode is not None:
            try:
                os.fchmod(descriptor, mode)
            except OSError as error:
                if error.errno == errno.EIO:  # Other errors come from file systems without modes.
                    raise
        with open(descriptor, "wb", closefd=False) as file:
            yield file
        os.fsync(descriptor)
    finally:
        files.add(temporary, path, descriptor)
        os.close(descriptor)
