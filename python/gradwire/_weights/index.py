"""Connects the library's version stores to a storage back end."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterator
from typing import Any

import numpy as np

from gradwire import _core
from gradwire._tensors.arrays import Bytes
from gradwire._weights.backends import FolderStore
from gradwire._weights.store import Store, compare_and_write, file_errors, read_if_present
from gradwire.errors import GradwireError


class IndexStorage:
    """What the library calls to read and write the files of a store."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.is_locked = False
        self.is_full = False  #: the last write failed for lack of space
        self.remove_error: Exception | None = None

    def read(self, name: str) -> bytes | None:
        return read_if_present(self._store, name)

    def fetch(self, name: str) -> tuple[Bytes, bool]:
        """A version's file, and whether the library may free parts of its memory."""
        with file_errors(name):
            data = self._store.read(name)
        is_private = isinstance(self._store, FolderStore) and isinstance(data, np.ndarray)
        return np.frombuffer(data, np.uint8), is_private

    def fetch_start(self, name: str) -> tuple[Bytes, bool]:
        with file_errors(name):
            return np.frombuffer(self._store._read_start(name, 32), np.uint8), False

    def upload(self, name: str, content: Bytes, must_be_new: bool, sources: list[str]) -> bool:
        store = self._store
        with contextlib.ExitStack() as stack:
            if isinstance(store, FolderStore):
                store.sources = sources
                stack.callback(setattr, store, "sources", ())
            # Other stores are promised bytes, which they may keep.
            data: Any = content.data if isinstance(store, FolderStore) else content.tobytes()
            if must_be_new:
                return bool(store.write_if_absent(name, data))
            store.write(name, data)
        return True

    def examine_file(self, name: str, may_read: bool) -> _core.FileStatus | None:
        with file_errors(name):
            return self._store._examine_file(name, may_read)

    def write(self, name: str, data: bytes) -> None:
        with self._noting_space():
            self._store.write(name, data)

    def replace(self, name: str, expected: bytes | None, data: bytes) -> bool:
        with self._noting_space():
            if self.is_locked:
                return compare_and_write(self._store, name, expected, data)
            return bool(self._store.write_if_unchanged(name, expected, data))

    @contextlib.contextmanager
    def _noting_space(self) -> Iterator[None]:
        self.is_full = False
        try:
            yield
        except OSError as error:
            self.is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
            raise

    def remove(self, name: str) -> None:
        """Never raises: a version is published even if older files stay behind."""
        try:
            if self.remove_error is None:
                self._store.remove(name)
        except (OSError, GradwireError) as error:
            self.remove_error = error

    def names(self) -> list[str]:
        return [name for name in self._store.names() if name.isascii()]


class Index(_core.StoreIndex):
    """A store as the library sees it."""

    def __init__(self, store: Store) -> None:
        self.store, self._storage = store, IndexStorage(store)
        super().__init__(self._storage, store._folder_for_access())

    def __reduce__(self) -> tuple[Any, ...]:
        return Index, (self.store,)

    @contextlib.contextmanager
    def writing(self) -> Iterator[bool]:
        """Enclose a publish or prune; the value says whether other writers are excluded."""
        with self.store.writer_lock() as is_locked:
            self._storage.is_locked, self._storage.remove_error = is_locked, None
            yield bool(is_locked)

    def remove_error(self) -> Exception | None:
        """Why the last writer left files behind that it meant to remove."""
        return self._storage.remove_error

    def prune(self, keep: int) -> int:
        self.refresh()
        if not self.exists():  # locking would create the folder
            return 0
        with self.writing():
            count = super().prune(keep)
        if self._storage.remove_error is not None:
            raise self._storage.remove_error
        return count
