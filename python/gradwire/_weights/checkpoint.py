"""Writes a version into a local checkpoint, as the library's plan for it says."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from gradwire import _core
from gradwire._storage.files import replacing, staged
from gradwire._storage.places import errors_name
from gradwire._storage.safetensors import SafetensorsFile, StoredTensor, read_safetensors
from gradwire._tensors.nested import STRUCTURE
from gradwire._weights import adapt
from gradwire._weights.chain import Kinds, Link
from gradwire._weights.continuation import Continuation, LocalTensors
from gradwire._weights.selection import Selection
from gradwire.errors import FileError


class Plan(NamedTuple):
    files: _core.CheckpointPlan
    sources: dict[str, str]  #: for each tensor to write, its name in the version


@contextlib.contextmanager
def locked(path: Path) -> Iterator[None]:
    """Wait for other writers of a checkpoint, and keep them out."""
    lock = _core.CheckpointLock(path, _is_folder(path))
    try:
        lock.acquire()
        yield
    finally:
        lock.release()


class Checkpoint:
    """The file or model folder ``path``, and the one ``start`` that it may be made from."""

    def __init__(self, path: Path, start: Path | None, selection: Selection) -> None:
        if start is not None and not start.exists():
            raise FileError(errno.ENOENT, os.strerror(errno.ENOENT), str(start))
        self._path, self._start, self._selection = path, start or "", selection
        self._rules = _core.Checkpoint(path, self._start, _is_folder(path))
        self._files: dict[Path, SafetensorsFile] = {}
        for file in dict.fromkeys([*_files_of(path), *_files_of(start)]):
            with contextlib.suppress(FileError):  # The store has its tensors too.
                if found := read_safetensors(file):
                    self._files[file] = found
        self.local = LocalTensors(file.tensors for file in self._files.values())

    def held(self) -> dict[str, StoredTensor]:
        """The tensors of ``path``, or else those of ``start``."""
        own = [x for x in _files_of(self._path) if x in self._files] or self._files
        return {name: x for file in own for name, x in self._files[file].tensors.items()}

    def plan(self, kinds: Kinds, link: Link | None) -> Plan:
        """Raises ArgumentError unless the checkpoint can take the version."""
        renamed = self._selection.renamed(name for name in kinds if name != STRUCTURE)
        matched = adapt.match(renamed, set(self._rules.names()))
        published = {matched.get(new, new): name for new, name in renamed.items()}
        offered = [
            _core.OfferedTensor(
                _core.SafetensorsEntry(own, *kinds[name]), link.original(name) if link else index
            )
            for index, (own, name) in enumerate(published.items())
        ]
        files = self._rules.plan(offered, self._selection.subset)
        for own in files.unplaced:
            self._selection.check_may_skip(published[own], own)
        written = (x.name for header in files.shards.values() for x in header.entries)
        return Plan(files, {own: published[own] for own in written})

    def write(self, version: Continuation, plan: Plan) -> None:
        """Replace the files that differ, all together. The caller holds the lock."""
        for path, text in plan.files.warnings:
            warnings.warn(f"{path}: {text}", stacklevel=2)
        with errors_name(None), replacing(self._path) as files:
            for relative in plan.files.copied:
                (self._path / relative).parent.mkdir(parents=True, exist_ok=True)
                with (
                    open(self._start / relative, "rb") as source,
                    staged(files, self._path / relative) as file,
                ):
                    shutil.copyfileobj(source, file)
            for path, header in plan.files.shards.items():
                old, names = self._files.get(path), [plan.sources[x.name] for x in header.entries]
                if old and old.header == header.data:
                    pairs = zip(names, old.tensors.values(), strict=True)
                    if all(version.is_same(name, x, self.local) for name, x in pairs):
                        continue
                target = Path(os.path.realpath(path)) if path == self._path else path
                with staged(files, target) as file:
                    file.write(header.data)
                    for name in names:
                        file.write(version.read(name).data)


def _is_folder(path: Path) -> bool:
    return path.is_dir() or path.suffix.lower() != ".safetensors"


def _files_of(path: Path | None) -> list[Path]:
    if path is None:
        return []
    if model := _core.find_local_model(path):
        return [path / name for name in model.shards]
    return [path] if path.is_file() else []
