"""From files of a store to tensors: each tensor by itself, through all deltas that lead to it.

In: a store, the files of a route. Out: tensors of the last one. Assumes: nothing of the files; what
each has to be is in the manifest, by size and hash, and in the deltas, by hash of reference and
result.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeAlias

import numpy as np

from gradwire import _core
from gradwire._coding.options import output_budget
from gradwire._core import VersionFile
from gradwire._tensors.arrays import Bytes, RawTensor
from gradwire._weights.index import Index
from gradwire._weights.pages import Pages
from gradwire._weights.store import Store, file_errors
from gradwire.errors import ArgumentError, CorruptError, FileError, GradwireError

#: The dtype and shape of tensors, by name.
Kinds: TypeAlias = dict[str, tuple[str, tuple[int, ...]]]

#: Gives the bytes of a tensor that is held, by name.
Held: TypeAlias = Callable[[str], Bytes]

#: Bytes that a source file may have before its tensors; the command line tool keeps them.
_MOST_HEADER = 100_000_000


class BadFileError(Exception):
    """A file of a version that cannot be used; ``error`` is what to tell the user."""

    def __init__(self, file: VersionFile, error: GradwireError) -> None:
        super().__init__(file, error)
        self.file = file
        place = f"version {file.version}: "
        if isinstance(error, FileError):
            self.error: GradwireError = FileError(
                error.errno, f"{place}{error.strerror}", error.filename
            )
        else:
            self.error = type(error)(f"{place}{file.name}: {error}")


class NotHeldError(Exception):
    """A tensor that is held is not what a delta starts from."""


class Link:
    """An open file of a route."""

    def __init__(self, file: VersionFile, content: Any, threads: int) -> None:
        """content: bytes-like. ``Pages`` are taken over, and freed as tensors are released."""
        self.file = file
        self._pages = content if isinstance(content, Pages) else None
        data = np.frombuffer(content, np.uint8)
        attached = _MOST_HEADER + _core.default_max_output(data.size)
        budget = output_budget(min(file.dense_bytes + attached, 2**63 - 1))
        self._reader = _core.ArchiveReader(data, budget, threads)
        self._index = {name: i for i, name in enumerate(self._reader.names())}
        total = sum(self._reader.sizes())
        if total != file.dense_bytes:
            raise CorruptError(f"its tensors take {total} bytes, the manifest names another size")
        self._readers: dict[int, set[str]] = {}  # the names that still need each body
        for name in self._index if self._pages is not None else ():
            self._readers.setdefault(self.original(name), set()).add(name)

    def names(self) -> list[str]:
        """The tensors of the version, in order."""
        return list(self._index)

    def kinds(self) -> Kinds:
        """The dtype and shape of each tensor; only before any is released."""
        return {name: self._reader.header(i) for name, i in self._index.items()}

    def release(self, name: str) -> None:
        """Promise not to read a tensor again."""
        if self._pages is not None and name in self._index:
            readers = self._readers[self.original(name)]
            readers.discard(name)
            if not readers:
                self._pages.release(*self._reader.body(self._index[name]))

    def original(self, name: str) -> int:
        """A number that tied tensors have in common."""
        return self._reader.original(self._index[name])

    def is_delta(self, name: str) -> bool:
        """Whether a tensor needs that of the version before."""
        if name not in self._index:
            raise BadFileError(
                self.file, CorruptError(f"tensor {name!r} is missing, which a later delta needs")
            )
        return self._reader.needs_reference(self._index[name])

    def read(self, name: str, former: Bytes | None) -> RawTensor:
        """Restore a tensor; ArgumentError if ``former`` is not what the delta starts from."""
        index = self._index[name]
        if former is None:
            data, dtype, shape = self._reader.tensor(index)
        else:
            data, dtype, shape = self._reader.tensor_from(index, former)
        return RawTensor(data, dtype, tuple(shape))


def fetch(store: Store, file: VersionFile, threads: int) -> Link:
    """Read and check one file; raises BadFileError."""
    try:
        with file_errors(file.name):
            content = store.read(file.name)
            file.check(np.frombuffer(content, np.uint8))
        return Link(file, content, threads)
    except GradwireError as error:
        raise BadFileError(file, error) from None


def open_route(
    index: Index,
    wanted: int,
    held: VersionFile | None,
    bad: dict[str, GradwireError],
    threads: int,
) -> list[Link]:
    """Open the files of the shortest route; goes round those that cannot be read, and notes them.

    Raises the first error of a file where there is no way round.
    """
    while True:
        try:
            route = index.route(wanted, list(bad), held)
        except CorruptError as gap:
            raise next(iter(bad.values()), gap) from None
        try:
            return [fetch(index.store, file, threads) for file in route]
        except BadFileError as found:
            bad[found.file.name] = found.error


def restore(chain: Sequence[Link], name: str, held: Held | None = None) -> RawTensor:
    """Restore a tensor of the last link.

    held: where the chain starts from tensors that are held. Raises BadFileError, and NotHeldError
    where what is held is not what the first delta starts from.
    """
    first = len(chain) - 1
    while first > 0 and chain[first].is_delta(name):
        first -= 1
    raw = _start(chain[first], name, held)
    for link in chain[first + 1 :]:
        try:
            raw = link.read(name, raw.data)
        except GradwireError as error:
            raise _bad_tensor(link, name, error) from None
    return raw


def release(chain: Sequence[Link], name: str) -> None:
    """Free the compressed bytes of a tensor that will not be restored again."""
    for link in chain:
        link.release(name)


def _start(link: Link, name: str, held: Held | None) -> RawTensor:
    """The tensor of the first link that matters, from itself or from what is held."""
    try:
        if not link.is_delta(name):
            return link.read(name, None)
        if held is None:
            raise CorruptError("a delta where there is nothing to start from")
        former = held(name)
    except GradwireError as error:
        raise _bad_tensor(link, name, error) from None
    try:
        return link.read(name, former)
    except ArgumentError as error:
        raise NotHeldError(f"tensor {name!r}: {error}") from None
    except GradwireError as error:
        raise _bad_tensor(link, name, error) from None


def checkout(index: Index, version: int, threads: int) -> dict[str, RawTensor]:
    """Restore a version from the store alone, by any path. Tied tensors are one object."""
    bad: dict[str, GradwireError] = {}
    while True:
        chain = open_route(index, version, None, bad, threads)
        try:
            originals = {name: chain[-1].original(name) for name in chain[-1].names()}
            restored: dict[int, RawTensor] = {}
            for name, number in originals.items():
                if number not in restored:
                    restored[number] = restore(chain, name)
                release(chain, name)
            return {name: restored[number] for name, number in originals.items()}
        except BadFileError as found:
            bad[found.file.name] = found.error


def hash_of(tensors: Iterable[tuple[str, RawTensor]]) -> str:
    """The state hash of tensors."""
    return _core.state_hash(
        [_core.HashedTensor(name, x.dtype, x.shape, _core.xxh3_64(x.data)) for name, x in tensors]
    )


def _bad_tensor(link: Link, name: str, error: GradwireError) -> BadFileError:
    # A wrong call to the reader is a wrong file to the user.
    kind = CorruptError if isinstance(error, ArgumentError) else type(error)
    return BadFileError(link.file, kind(f"tensor {name!r}: {error}"))
