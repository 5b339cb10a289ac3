"""Connects the library's store index (gradwire/store.h) to a storage back end."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Iterator
from typing import Any

from gradwire import _core
from gradwire._weights.backends import FolderStore
from gradwire._weights.pages import Pages
from gradwire._weights.store import Store, compare_and_write, file_errors, read_if_present
from gradwire.errors import GradwireError


class IndexStorage:
    """What the library calls to read and write the manifest."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.is_locked = False
        self.is_full = False  #: the last write failed for lack of space
        self.remove_error: Exception | None = None

    def read(self, name: str) -> bytes | None:
        return read_if_present(self._store, name)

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
    """The manifest of a store."""

    def __init__(self, store: Store) -> None:
        self.store, self._storage = store, IndexStorage(store)
        super().__init__(_core.Storage(self._storage))

    def __reduce__(self) -> tuple[Any, ...]:
        return Index, (self.store,)

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        with self.store.writer_lock() as is_locked:
            self._storage.is_locked, self._storage.remove_error = is_locked, None
            yield

    def upload(self, file: _core.VersionFile, pages: Pages) -> None:
        """Write a version's file, tagging its name if another writer may own the plain one."""
        # Other stores are promised bytes, which they may keep.
        data: Any = pages if isinstance(self.store, FolderStore) else bytes(pages)
        if not (file.tag or self._storage.is_locked):
            if self.store.write_if_absent(file.name, data):
                return
            file.tag = _core.unique_tag()
        self.store.write(file.name, data)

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
