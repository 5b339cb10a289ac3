"""Reads a local checkpoint, and plans how it takes a version."""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from gradwire import _core
from gradwire._storage.safetensors import SafetensorsFile, StoredTensor, map_file, read_safetensors
from gradwire._tensors.arrays import Bytes
from gradwire._tensors.nested import STRUCTURE
from gradwire._weights.chain import Kinds, Link
from gradwire._weights.continuation import Continuation, LocalTensors
from gradwire._weights.published_files import PublishedFile, published_files
from gradwire._weights.selection import Selection
from gradwire.errors import CorruptError, FileError, UnsupportedError


class Shard(NamedTuple):
    header: bytes
    parts: list[str | Bytes]  #: the version's name for each tensor, or the data of one that is kept


@dataclass
class Plan:
    """What an update writes."""

    files: _core.CheckpointPlan
    shards: dict[Path, Shard] = field(default_factory=dict)
    published: list[PublishedFile] = field(default_factory=list)  #: restored byte for byte
    layout: list[_core.LayoutFile] = field(default_factory=list)  #: of a whole folder
    copied: dict[Path, Path] = field(default_factory=dict)  #: the sources, by relative path

    def sources(self) -> set[str]:
        """The version's tensors and attachments that are written."""
        names = {x for shard in self.shards.values() for x in shard.parts if isinstance(x, str)}
        return names.union(*(file.names for file in self.published))


class Checkpoint:
    """The file or model folder ``path``, and the one ``start`` that it may be made from."""

    def __init__(self, path: Path, start: Path | None, selection: Selection) -> None:
        if start is not None and not start.exists():
            raise FileError(errno.ENOENT, os.strerror(errno.ENOENT), str(start))
        self._path, self._start, self._selection = path, start or "", selection
        self._places = [path] if start is None else [path, start]
        self.is_folder = is_folder(path)
        self._files: dict[Path, SafetensorsFile] = {}
        for file in dict.fromkeys(file for place in self._places for file in _files_of(place)):
            with contextlib.suppress(FileError):  # The store has its tensors too.
                if found := read_safetensors(file):
                    self._files[file] = found
        self.local = LocalTensors()
        self.local.add(x.data for file in self._files.values() for x in file.tensors.values())

    def held(self) -> dict[str, StoredTensor]:
        """The tensors of ``path``, or else those of ``start``."""
        own = [x for x in _files_of(self._path) if x in self._files] or self._files
        return {name: x for file in own for name, x in self._files[file].tensors.items()}

    def has_shard(self, path: Path, shard: Shard, version: Continuation) -> bool:
        old = self._files.get(path)
        if old is None or old.header != shard.header:
            return False
        pairs = zip(shard.parts, old.tensors.values(), strict=True)
        return all(version.is_same(x, y.data, self.local) for x, y in pairs if isinstance(x, str))

    def needed(self, link: Link) -> set[str]:
        """Return the entries that an update reads, and add the local files that may have them."""
        plan, weights = self.plan(link.kinds(), link), set(link.names())
        for place in self._places:
            for file in plan.published:
                without = weights if place / file.path in self._files else ()
                self.local.add(file.references_in(place / file.path, without))
            for head in {place / path.name for path in plan.shards} - self._files.keys():
                if found := read_safetensors(head):
                    self.local.add(x.data for x in found.tensors.values())
        return plan.sources()

    def plan(self, kinds: Kinds, link: Link | None) -> Plan:
        """Raises ArgumentError unless the checkpoint can take the version."""
        published = published_files(link) if link else []
        files = [file for file in published if not file.is_main]
        if link and files and self.is_folder and self._takes_folder(kinds, files):
            paths = [file.path for file in files]
            plan = Plan(_core.plan_folder(paths, list(kinds), self._path, self._start))
            plan.published, plan.layout = files, link.layout.files
        else:
            plan = self._plan_shards(kinds, link)
            if self.is_folder:
                plan.published = self._side_files(files, plan)
            elif link and self._takes_names(kinds):
                if main := [file for file in published if file.is_main]:
                    plan.shards, plan.published = {}, main
                elif header := link.safetensors_header():
                    plan.shards = {self._path: Shard(header, list(kinds))}
        supplied = {file.path for file in plan.published}
        plan.copied = {x: self._start / x for x in plan.files.copied if x not in supplied}
        return plan

    def _takes_names(self, names: Iterable[str]) -> bool:
        """Whether the checkpoint gets all tensors under their published names."""
        if self._selection.rename or self._selection.subset:
            return False
        # Loaders know the prefix of a base model, but not the one of DDP or torch.compile.
        held = self.held()
        wrapped = [name for name in names if name.startswith(("module.", "_orig_mod."))]
        return not held or all(name in held for name in wrapped)

    def _takes_folder(self, names: Iterable[str], files: list[PublishedFile]) -> bool:
        """Whether a loader would find the new weights if the published files were written."""
        paths = [file.path for file in files]
        if not self._takes_names(names):
            return False
        own = _model_in(self._path)
        has_model = any(map(_core.is_named_like_model, paths))
        if not has_model and own is None:
            own = _model_in(self._places[-1])
        if own and Path(own.index or min(own.shards)) not in paths:
            return False
        if stale := _core.find_stale_weights([self._path / path for path in paths]):
            if own is None:
                problem = "it would be loaded with or instead of the new weights; remove it"
                raise FileError(errno.EEXIST, problem, str(stale))
            return False
        return True

    def _side_files(self, files: list[PublishedFile], plan: Plan) -> list[PublishedFile]:
        """The published files that go with a model that keeps its own shards."""
        placed, is_adapted = plan.sources(), self._selection.rename or self._selection.subset

        def is_taken(file: PublishedFile) -> bool:
            path = self._path / file.path
            if path in plan.shards or file.names & placed or _core.is_shard_index(path):
                return False
            is_local = path.exists() or file.path in plan.files.copied
            if _core.has_tensor_extension(path):
                return is_local or not _core.is_named_like_model(file.path)
            # A model with other tensors than the published one needs its own configuration.
            return not (is_adapted and is_local) and path.name != "adapter_config.json"

        return list(filter(is_taken, files))

    def _plan_shards(self, kinds: Kinds, link: Link | None) -> Plan:
        rules = _core.Checkpoint(self._path, self._start, self.is_folder)
        renamed = self._selection.renamed(name for name in kinds if name != STRUCTURE)
        matched = _core.match_names(list(renamed), rules.names())
        published = {matched[new]: name for new, name in renamed.items()}
        offered = [
            _core.OfferedTensor(
                _core.SafetensorsEntry(own, *kinds[name]), link.original(name) if link else index
            )
            for index, (own, name) in enumerate(published.items())
        ]
        files = rules.plan(offered, self._selection.subset, True)
        for own in files.unplaced:
            self._selection.check_may_skip(published[own], own)
        kept = files.kept
        mapped = {file: map_file(file) for file, _ in kept.values()}

        def part(entry: _core.SafetensorsEntry) -> str | Bytes:
            if entry.name not in kept:
                return published[entry.name]
            file, offset = kept[entry.name]
            return mapped[file][offset : offset + entry.size]

        shards = files.shards.items()
        return Plan(files, {path: Shard(x.data, list(map(part, x.entries))) for path, x in shards})


def is_folder(path: Path) -> bool:
    return path.is_dir() or path.suffix.lower() != ".safetensors"


def _model_in(path: Path) -> _core.LocalModel | None:
    # A published folder replaces such a model, and the plan for any other version reports it.
    with contextlib.suppress(CorruptError, UnsupportedError):
        return _core.find_local_model(path)
    return None


def _files_of(path: Path) -> list[Path]:
    if model := _model_in(path):
        return [path / name for name in model.shards]
    return [path] if path.is_file() else []
