"""Restores a version from local tensors and deltas, and from an anchor only if they do not meet."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from gradwire import _core
from gradwire._core import VersionFile
from gradwire._storage.safetensors import StoredTensor
from gradwire._tensors.arrays import Bytes
from gradwire._weights import chain as _chain
from gradwire._weights.chain import BadFileError, Kinds, Link
from gradwire._weights.index import Index
from gradwire.errors import GradwireError


class LocalTensors:
    """The tensors of local files, found by their content."""

    def __init__(self) -> None:
        self._unhashed: dict[int, list[Bytes]] = {}  # by size
        self._hashed: dict[int, Bytes] = {}
        self._hashes: dict[
            int, tuple[int, Bytes]
        ] = {}  # by id, which holding the data keeps unique

    def add(self, tensors: Iterable[Bytes]) -> None:
        for data in tensors:
            self._unhashed.setdefault(data.size, []).append(data)

    def hash_of(self, data: Bytes) -> int:
        if id(data) not in self._hashes:
            self._hashes[id(data)] = (found := _core.xxh3_64(data)), data
            self._hashed[found] = data
        return self._hashes[id(data)][0]

    def find(self, size: int, wanted: int) -> Bytes | None:
        candidates = self._unhashed.get(size, [])
        while wanted not in self._hashed and candidates:
            self.hash_of(candidates.pop())
        return self._hashed.get(wanted)


class Continuation:
    """A version whose tensors can be read one at a time."""

    def __init__(self) -> None:
        self.kinds: Kinds = {}
        self.chain: list[Link] = []  #: the files of the store that are used, oldest first
        self._results: dict[str, Bytes] = {}
        #: For each tensor, how many of the newest files lead to it from which local one.
        self._starts: dict[str, tuple[int, Bytes]] = {}

    @classmethod
    def held(
        cls, wanted: VersionFile, tensors: Mapping[str, StoredTensor], local: LocalTensors
    ) -> Continuation | None:
        """The version without any file of the store, if it is exactly these tensors."""
        if sum(x.data.size for x in tensors.values()) != wanted.dense_bytes:
            return None
        version = cls()
        version.kinds = {name: (x.dtype.lower(), x.shape) for name, x in tensors.items()}
        version._results = {name: x.data for name, x in tensors.items()}
        hashed = [
            _core.HashedTensor(name, *version.kinds[name], local.hash_of(x.data))
            for name, x in tensors.items()
        ]
        return version if _core.state_hash(hashed) == wanted.state else None

    @classmethod
    def open(
        cls,
        index: Index,
        wanted: int,
        local: LocalTensors,
        needed: Callable[[Link], Iterable[str]],
        bad: dict[str, GradwireError],
        threads: int,
    ) -> Continuation:
        """Walk back through the deltas until each needed tensor meets a local one.

        Starts from an anchor instead if that takes fewer bytes. Notes unreadable files in ``bad``.
        """
        version = cls()

        def fetch(file: VersionFile) -> list[_core.DeltaEntry]:
            version.chain.insert(0, link := _chain.fetch(index.store, file, threads))
            names = needed(link) if len(version.chain) == 1 else link.entry_names()
            return [link.entry(name) for name in names]

        def meet(entry: _core.DeltaEntry, hashed: int) -> bool:
            if (data := local.find(entry.size, hashed)) is None:
                return False
            if len(version.chain) == 1 and hashed == entry.result_hash:
                version._results[entry.name] = data
            else:
                version._starts[entry.name] = len(version.chain), data
            return True

        try:
            is_met = _core.walk_back(index, wanted, list(bad), fetch, meet)
        except BadFileError as found:
            bad[found.file.name], is_met = found.error, False
        if not is_met:
            fetched, version = version.chain, cls()
            version.chain = _chain.open_route(index, wanted, None, bad, threads, fetched)
        version.kinds = version.chain[-1].kinds()
        return version

    def is_same(self, name: str, tensor: Bytes, local: LocalTensors) -> bool:
        """Whether a local tensor has the version's values."""
        if name not in self._results and self.chain[-1].is_delta(name):
            return local.hash_of(tensor) == self.chain[-1].entry(name).result_hash
        data = self.read(name)
        return data is tensor or local.hash_of(tensor) == _core.xxh3_64(data)

    def read(self, name: str) -> Bytes:
        """Raises BadFileError, or NotHeldError if a local file was written to meanwhile."""
        if name in self._results:
            return self._results[name]
        if name not in self._starts:
            return _chain.restore(self.chain, name).data
        count, data = self._starts[name]
        return _chain.restore(self.chain[-count:], name, lambda _: data).data
