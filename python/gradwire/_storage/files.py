"""Local files: their paths, and replacing them atomically."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import itertools
import mmap
import os
import re
import secrets
import shutil
import urllib.parse
from pathlib import Path
from typing import IO, Any

from gradwire._storage.places import errors_name
from gradwire.errors import ArgumentError

#: The errors of a rename on a mount that has none, or of a file that is itself a mount point.
_NO_RENAME = (errno.ENOSYS, errno.EOPNOTSUPP, errno.EXDEV, errno.EBUSY)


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
    with errors_name(path), StagedFile(path) as staged:
        staged.file.write(data)
        staged.flush()
        staged.commit(may_overwrite=may_overwrite)


class StagedFile:
    """A locked temporary file that becomes ``path``, or is removed when its block ends.

    Its name follows from ``path``, so the next writer finds and removes what a killed one left.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._temporary, self.file = _create_temporary(path)
        with contextlib.suppress(OSError):  # a new file, or a file system without modes
            os.fchmod(self.file.fileno(), path.stat().st_mode & 0o777)

    def __enter__(self) -> StagedFile:
        return self

    def __exit__(self, *_: object) -> None:
        with contextlib.suppress(OSError, ValueError):  # the file may be closed already
            if _is_open_at(self.file.fileno(), self._temporary):
                self._temporary.unlink()
        with contextlib.suppress(OSError):  # closing repeats a write that has failed
            self.file.close()

    def flush(self) -> None:
        self.file.flush()
        os.fsync(self.file.fileno())

    def commit(self, *, may_overwrite: bool) -> None:
        """Give the flushed file its name."""
        if not _is_open_at(self.file.fileno(), self._temporary):
            raise OSError(errno.EBUSY, "another program is writing it too")
        try:
            os.replace(self._temporary, self.path)
        except OSError as error:
            if error.errno not in _NO_RENAME or (self.path.exists() and not may_overwrite):
                raise
            self.file.close()  # object stores show a file only once it is closed
            self._copy()
        sync_folder(self.path.parent)

    def _copy(self) -> None:
        try:
            with open(self._temporary, "rb") as source, open(self.path, "wb") as target:
                try:
                    shutil.copyfileobj(source, target)
                    target.flush()
                    os.fsync(target.fileno())
                except BaseException:
                    self.path.unlink()
                    raise
        finally:
            self._temporary.unlink()


def _create_temporary(path: Path) -> tuple[Path, IO[bytes]]:
    # Locks may be local to each machine, so machines that save the same file use different names.
    place = os.fsencode(f"{os.uname().nodename}/{path.name}")
    for attempt in itertools.count():
        digits = hashlib.sha256(b"%s/%d" % (place, attempt)).hexdigest()[:6]
        temporary = path.with_name(f".gradwire-{digits}")
        _remove_unless_locked(temporary)
        try:
            file = open(temporary, "xb")  # noqa: SIM115
        except FileExistsError:
            continue
        with contextlib.suppress(OSError):  # where there are no locks, leftovers stay
            fcntl.flock(file, fcntl.LOCK_EX)
        if _is_open_at(file.fileno(), temporary):
            break
        file.close()
    return temporary, file


def _remove_unless_locked(path: Path) -> None:
    with (
        contextlib.suppress(OSError),
        open(path, "r+b" if os.access(path, os.W_OK) else "rb") as file,
    ):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if _is_open_at(file.fileno(), path):
            path.unlink()


def _is_open_at(descriptor: int, path: Path) -> bool:
    try:
        return os.fstat(descriptor).st_ino == path.stat().st_ino
    except FileNotFoundError:
        return False


def sync_folder(folder: Path) -> None:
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
