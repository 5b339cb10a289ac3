"""A local checkpoint in .safetensors files, which a subscriber replaces all together."""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import os
import shutil
import warnings
from collections.abc import Iterator
from pathlib import Path

from gradwire._core import LocalModel, find_local_model
from gradwire._storage.files import StagedFile, sync_folder
from gradwire._storage.places import errors_name
from gradwire._storage.safetensors import (
    SafetensorsFile,
    StoredTensor,
    header_kind,
    make_header,
    read_safetensors,
)
from gradwire._tensors.nested import STRUCTURE
from gradwire._weights.chain import Kinds, Link
from gradwire._weights.continuation import Continuation, LocalTensors
from gradwire._weights.selection import Selection
from gradwire.errors import ArgumentError, CorruptError, FileError

_METADATA = {"format": "pt"}


class Checkpoint:
    """The file or model folder ``path``, and the one ``start`` that it may be made from."""

    def __init__(self, path: Path, start: Path | None, selection: Selection) -> None:
        if start is not None and not start.exists():
            raise FileError(errno.ENOENT, os.strerror(errno.ENOENT), str(start))
        self._path, self._start, self._selection = path, start, selection
        self._model: LocalModel | None = None
        if path.is_dir() or path.suffix.lower() != ".safetensors":
            self._model = find_local_model(path) or (find_local_model(start) if start else None)
            if self._model is None:
                raise ArgumentError(
                    f"{path} is neither named .safetensors nor a folder that has the model in "
                    ".safetensors files; to create a folder, pass such a folder as start="
                )
        self._files: dict[Path, SafetensorsFile] = {}
        for file in dict.fromkeys([*_files_of(path), *_files_of(start)]):
            try:
                self._files[file] = read_safetensors(file)
            except CorruptError:  # It is restored from the store, as a missing one is.
                continue
            except FileError:
                if self._model and file.parent == self._model.folder and file.exists():
                    raise
        self.local = LocalTensors(file.tensors for file in self._files.values())

    def held(self) -> dict[str, StoredTensor]:
        """The tensors of ``path``, or else those of ``start``."""
        own = [x for x in _files_of(self._path) if x in self._files] or self._files
        return {name: x for file in own for name, x in self._files[file].tensors.items()}

    def sources(self, kinds: Kinds, link: Link | None) -> dict[str, str]:
        """For each tensor to write, its name in the version. Raises ArgumentError."""
        names = [name for name in kinds if name != STRUCTURE]
        if self._model is None or self._has_lost_names():
            return self._selection.renamed(names)
        wanted = dict.fromkeys(name for _, names in self._shards() for name in names)
        found = dataclasses.replace(self._selection, subset=True).held_names(names, wanted)
        if lacking := wanted.keys() - found.values():
            raise ArgumentError(
                f"the version lacks tensor {min(lacking)!r} of {self._model.folder}, which would "
                "keep its old values; to map names, pass rename= to WeightSubscriber"
            )
        # A checkpoint stores tied tensors once, so the others need no place.
        placed = {link.original(name) for name in found} if link else set()
        untied = [x for x in names if x in found or not link or link.original(x) not in placed]
        return {own: name for name, own in self._selection.held_names(untied, wanted).items()}

    def write(self, version: Continuation, sources: dict[str, str]) -> None:
        """Replace the files that differ. A crash leaves some missing, and never a mixture."""
        kinds = {own: version.kinds[name] for own, name in sources.items()}
        plans = list(self._plans(kinds))
        if self._model is not None:
            _check_other_weights(self._path, self._model)
        with errors_name(None), contextlib.ExitStack() as stack:
            staged = []
            for source, target in self._other_files():
                target.parent.mkdir(parents=True, exist_ok=True)
                staged.append(stack.enter_context(StagedFile(target)))
                with open(source, "rb") as file:
                    shutil.copyfileobj(file, staged[-1].file)
            for path, header, names in plans:
                old = self._files.get(path)
                if (
                    old
                    and old.header == header
                    and all(version.is_same(sources[x], old.tensors[x], self.local) for x in names)
                ):
                    continue
                target = Path(os.path.realpath(path)) if self._model is None else path
                if self._model is not None:
                    path.parent.mkdir(parents=True, exist_ok=True)
                staged.append(stack.enter_context(StagedFile(target)))
                staged[-1].file.write(header)
                for name in names:
                    staged[-1].file.write(version.read(sources[name]).data)
            _commit_together(staged)

    def _has_lost_names(self) -> bool:
        """Whether the model is a single file whose header is damaged."""
        return any(not names and path not in self._files for path, names in self._shards())

    def _shards(self) -> Iterator[tuple[Path, list[str]]]:
        if self._model is None:
            return
        for name, listed in self._model.shards.items():
            file = self._files.get(path := self._model.folder / name)
            yield path, listed if file is None else list(file.tensors)

    def _plans(self, kinds: Kinds) -> Iterator[tuple[Path, bytes, list[str]]]:
        """The path, the header and the tensors of each file to write."""
        if self._model is None:
            old = self._files.get(self._path)
            if old and old.tensors.keys() == kinds.keys() and _first_unlike(old, kinds) is None:
                yield self._path, old.header, list(old.tensors)
            else:
                yield self._path, *make_header(kinds, _METADATA)
        for path, names in self._shards():
            if (old := self._files.get(path)) is None:  # It is missing or damaged.
                if not names:
                    message = (
                        f"{path}: its header is damaged, so it gets all tensors of the version"
                    )
                    warnings.warn(message, stacklevel=2)
                own = {name: kinds[name] for name in names or kinds}
                yield self._path / path.name, *make_header(own, _METADATA)
            elif (name := _first_unlike(old, kinds)) is None:
                yield self._path / path.name, old.header, names
            else:
                raise ArgumentError(
                    f"tensor {name!r}: {path} has the dtype and shape {old.tensors[name][:2]}, "
                    f"the version {header_kind(*kinds[name])}; publish with dtype= to cast"
                )

    def _other_files(self) -> Iterator[tuple[Path, Path]]:
        """What ``start`` has and ``path`` lacks, except for weights, which would be old."""
        if self._model is None or self._start is None:
            return
        shards = self._model.shards
        for source in sorted(self._start.rglob("*")):
            below = source.relative_to(self._start)
            is_hidden = any(part.startswith(".") for part in below.parts)
            is_weights = str(below) in shards or self._model.is_other_weights(below)
            is_output = source.absolute().is_relative_to(self._path.absolute())
            if source.is_file() and not (
                is_hidden or is_weights or is_output or (self._path / below).exists()
            ):
                yield source, self._path / below


def _check_other_weights(folder: Path, model: LocalModel) -> None:
    if adapter := model.adapter_in(folder):
        raise ArgumentError(
            f"{adapter} belongs to another version, and would be loaded with the new weights; "
            "remove it, or update a new folder with this one as start="
        )
    for path in model.other_safetensors_in(folder):
        warnings.warn(f"{path} is no shard of the model, so it keeps its old values", stacklevel=2)


def _first_unlike(file: SafetensorsFile, kinds: Kinds) -> str | None:
    unlike = (name for name, x in file.tensors.items() if x[:2] != header_kind(*kinds[name]))
    return next(unlike, None)


def _commit_together(staged: list[StagedFile]) -> None:
    for file in staged:
        file.flush()
    if len(staged) > 1:
        for file in staged:
            file.path.unlink(missing_ok=True)
        for folder in {file.path.parent for file in staged}:
            sync_folder(folder)
    for file in staged:
        file.commit(may_overwrite=True)


def _files_of(path: Path | None) -> list[Path]:
    if path is None:
        return []
    if model := find_local_model(path):
        return [model.folder / name for name in model.shards]
    return [path] if path.is_file() else []
