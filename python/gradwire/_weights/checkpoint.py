"""A local checkpoint in .safetensors files, which a subscriber replaces all together."""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import json
import os
import shutil
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from gradwire._files import StagedFile, sync_folder
from gradwire._nested import STRUCTURE
from gradwire._places import errors_name
from gradwire._safetensors import (
    SafetensorsFile,
    StoredTensor,
    header_kind,
    make_header,
    read_safetensors,
)
from gradwire._weights.chain import Kinds, Link
from gradwire._weights.continuation import Continuation, LocalTensors
from gradwire._weights.selection import Selection
from gradwire.errors import ArgumentError, CorruptError, FileError, GradwireError

_STEMS = ("model", "diffusion_pytorch_model", "adapter_model")
_OTHER_WEIGHTS = (
    *(".safetensors", ".bin", ".pt", ".pth", ".ckpt", ".npy", ".npz", ".distcp", ".index.json"),
    *(".gguf", ".onnx", ".onnx_data", ".onnx.data", ".h5", ".keras", ".msgpack", ".ot", ".tflite"),
)
_METADATA = {"format": "pt"}


class _Model(NamedTuple):
    folder: Path
    index_name: str | None
    shards: dict[str, list[str]]  #: by file name, the tensors that the index lists

    @property
    def is_adapter(self) -> bool:
        return any(name.startswith("adapter_model") for name in self.shards)


class Checkpoint:
    """The file or model folder ``path``, and the one ``start`` that it may be made from."""

    def __init__(self, path: Path, start: Path | None, selection: Selection) -> None:
        if start is not None and not start.exists():
            raise FileError(errno.ENOENT, os.strerror(errno.ENOENT), str(start))
        self._path, self._start, self._selection = path, start, selection
        self._model: _Model | None = None
        if path.is_dir() or path.suffix.lower() != ".safetensors":
            self._model = _find_model(path) or _find_model(start)
            if self._model is None:
                raise ArgumentError(
                    f"{path} is neither named .safetensors nor a folder that has the model in "
                    ".safetensors files; to create a folder, pass such a folder as start="
                )
        self._files: dict[Path, SafetensorsFile] = {}
        for file in dict.fromkeys([*_files_of(path), *_files_of(start)]):
            try:
                self._files[file] = read_safetensors(file)
            except GradwireError:  # the store has everything too, but for the names of a model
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
        if self._model is None:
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
        if self._model is not None and not self._model.is_adapter:
            _check_no_adapter(self._path)
        if self._model is not None:
            _warn_of_other_weights(self._path, self._model)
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
            if (old := self._files.get(path)) is None:  # an interruption has removed it
                yield self._path / path.name, *make_header({x: kinds[x] for x in names}, _METADATA)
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
        for source in sorted(self._start.rglob("*")):
            below = source.relative_to(self._start)
            is_hidden = any(part.startswith(".") for part in below.parts)
            is_weights = (
                source.name.endswith(_OTHER_WEIGHTS) and str(below) != self._model.index_name
            )
            if str(below) == "adapter_config.json" and not self._model.is_adapter:
                continue
            is_output = source.absolute().is_relative_to(self._path.absolute())
            if source.is_file() and not (
                is_hidden or is_weights or is_output or (self._path / below).exists()
            ):
                yield source, self._path / below


def _check_no_adapter(folder: Path) -> None:
    """With PEFT installed, Transformers would add it to weights that may include it already."""
    for name in ("adapter_model.safetensors", "adapter_model.bin"):
        if (folder / name).exists() and (folder / "adapter_config.json").exists():
            raise ArgumentError(
                f"{folder / name} belongs to another version, and would be loaded with the new "
                "weights; remove it, or update a new folder with this one as start="
            )


def _warn_of_other_weights(folder: Path, model: _Model) -> None:
    """Some servers load another file than Transformers does, such as consolidated.safetensors."""
    for path in sorted(folder.glob("[!.]*.safetensors")):
        if path.name not in model.shards:
            message = f"{path} is no shard of the model, so it keeps its old values"
            warnings.warn(message, stacklevel=2)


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
    if model := _find_model(path):
        return [model.folder / name for name in model.shards]
    return [path] if path is not None and path.is_file() else []


def _find_model(folder: Path | None) -> _Model | None:
    """The first that a loader would take."""
    if folder is None:
        return None
    if (name := _configured_weights(folder)) and (folder / name).exists():
        is_beside = Path(name).name == name
        if is_beside and name.endswith(".safetensors.index.json"):
            return _Model(folder, name, _read_index(folder / name))
        if is_beside and name.endswith(".safetensors"):
            return _Model(folder, None, {name: []})
        raise ArgumentError(
            f"{folder / 'config.json'} names the weights {name!r}, which is no .safetensors file "
            "beside it"
        )
    for stem in _STEMS:
        if (folder / (name := f"{stem}.safetensors")).exists():
            return _Model(folder, None, {name: []})
        if (index := folder / f"{name}.index.json").exists():
            return _Model(folder, index.name, _read_index(index))
    return None


def _configured_weights(folder: Path) -> str | None:
    """The file that config.json tells Transformers to load."""
    if not (path := folder / "config.json").is_file():
        return None
    with errors_name(path):
        text = path.read_bytes()
    try:
        name = json.loads(text)["transformers_weights"]
    except (ValueError, TypeError, KeyError):
        return None
    return name if isinstance(name, str) else None


def _read_index(path: Path) -> dict[str, list[str]]:
    shards: dict[str, list[str]] = {}
    with errors_name(path):
        try:
            for tensor, shard in json.loads(path.read_bytes())["weight_map"].items():
                if Path(shard).name != shard or not shard.lower().endswith(".safetensors"):
                    raise ValueError(f"{shard!r} is no .safetensors file beside it")
                shards.setdefault(shard, []).append(tensor)
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise CorruptError(f"not a usable shard index: {error}") from None
    return shards
