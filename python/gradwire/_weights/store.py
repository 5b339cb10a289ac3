"""The interface of storage back ends."""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import secrets
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from gradwire import _core
from gradwire._tensors.arrays import Bytes
from gradwire.errors import FileError, GradwireError

_CLAIM, _GATE = ".writer.claim", ".writer.gate"
_STALE_SECONDS = 15.0


class Store:
    """Base class of storage back ends: a flat set of named files.

    Implement ``read``, ``write``, ``remove`` and ``names``; they may raise any ``OSError``.
    ``write`` must be atomic even if the writer is killed, and ``read`` must see the latest write.
    Concurrent writers are then excluded with marker files. A back end that has locks or conditional
    writes saves those requests by overriding ``writer_lock``, or the two ``write_if`` methods.
    """

    keep: int | None = None  #: the default for a publisher's ``keep``

    def read(self, name: str) -> bytes | mmap.mmap | Bytes:
        """Return the content of a file; raise FileNotFoundError, or FileError with ENOENT."""
        raise NotImplementedError

    def _folder_for_access(self) -> Path | None:
        """The local folder that has the files, whose access rights limit those of a checkout."""
        return None

    def _read_start(self, name: str, size: int) -> bytes:
        return bytes(self.read(name)[:size])

    def _examine_file(self, name: str, may_read: bool) -> _core.FileStatus | None:
        """Return what pruning compares with the manifest, or None if the file is missing."""
        if not may_read:
            return _core.FileStatus(None, None) if name in self.names() else None
        if (data := read_if_present(self, name)) is None:
            return None
        return _core.FileStatus(len(data), _core.hash_text(np.frombuffer(data, np.uint8)))

    def write(self, name: str, data: bytes) -> None:
        """Create or replace a file."""
        raise NotImplementedError

    def remove(self, name: str) -> None:
        """Remove a file, if there is one."""
        raise NotImplementedError

    def names(self) -> list[str]:
        """Return the names of all files."""
        raise NotImplementedError

    def receive(self) -> None:
        """Wait for a version, where versions are sent; called before an update reads."""

    def commit(self) -> None:
        """Send what was written; called when a version is complete."""

    def abort(self, reason: str) -> None:
        """Tell receivers that there will be no version; called when publishing fails."""

    def writer_lock(self) -> contextlib.AbstractContextManager[bool]:
        """Enclose a publish or prune. Its value says whether it excludes other writers."""
        return contextlib.nullcontext(False)

    def write_if_unchanged(self, name: str, expected: bytes | None, data: bytes) -> bool:
        """Atomically write a small file if it holds ``expected`` (None: is absent); else False."""
        # The fast path of Lamport's fast mutual exclusion algorithm, over two files.
        while read_if_present(self, name) == expected:
            _wait_for_gate(self)
            token = secrets.token_hex(8).encode()
            self.write(_CLAIM, token)
            if read_if_present(self, _GATE) is not None:
                continue
            self.write(_GATE, token)
            if read_if_present(self, _CLAIM) != token:
                continue
            try:
                return compare_and_write(self, name, expected, data)
            finally:
                for marker in (_CLAIM, _GATE):
                    with contextlib.suppress(OSError):  # a marker that stays goes stale
                        self.remove(marker)
        return False

    def write_if_absent(self, name: str, data: bytes) -> bool:
        """Write a file of any size unless it exists; at most one concurrent call returns True."""
        is_reserved = self.write_if_unchanged(name, None, b"reserved")
        if is_reserved:
            self.write(name, data)
        return is_reserved


def read_if_present(store: Store, name: str) -> bytes | None:
    try:
        with file_errors(name):
            return bytes(store.read(name))
    except FileError as error:
        if error.errno != errno.ENOENT:
            raise
    return None


def compare_and_write(store: Store, name: str, expected: bytes | None, data: bytes) -> bool:
    if read_if_present(store, name) != expected:
        return False
    store.write(name, data)
    return True


def _wait_for_gate(store: Store) -> None:
    """Wait until the gate is gone. A killed writer leaves one, and so may two that collide."""
    seen, deadline = None, 0.0
    while (token := read_if_present(store, _GATE)) is not None:
        if token != seen:  # jitter, so that two waiters do not break it at once
            seen = token
            deadline = time.monotonic() + _STALE_SECONDS * (1 + secrets.randbelow(1000) / 1000)
        elif time.monotonic() > deadline:
            store.remove(_GATE)
            return
        time.sleep(_STALE_SECONDS / 200)


@contextlib.contextmanager
def file_errors(place: str | os.PathLike[str]) -> Iterator[None]:
    """Whatever a file system raises becomes a FileError that names the place."""
    try:
        yield
    except GradwireError:
        raise
    except Exception as error:
        missing = isinstance(error, FileNotFoundError)
        number = getattr(error, "errno", None) or (errno.ENOENT if missing else errno.EIO)
        text = getattr(error, "strerror", None) or (
            os.strerror(number) if missing else f"{type(error).__name__}: {error}"
        )
        raise FileError(number, text, os.fspath(place)) from error
