"""Connects the library's updater of local checkpoints to a storage back end."""

from __future__ import annotations

import logging
import os
import warnings
from pathlib import Path

import numpy as np

from gradwire import _core
from gradwire._storage.files import local_path
from gradwire._storage.places import errors_name
from gradwire._tensors.arrays import Bytes
from gradwire._weights.index import Index
from gradwire._weights.selection import Selection
from gradwire._weights.store import file_errors


def update_files(
    index: Index,
    path: str | os.PathLike[str],
    start: str | os.PathLike[str] | None,
    version: int | None,
    selection: Selection,
    threads: int,
) -> _core.UpdateResult:
    def read(name: str) -> Bytes:
        with file_errors(name):
            return np.frombuffer(index.store.read(name), np.uint8)

    def read_start(name: str) -> Bytes:
        with file_errors(name):
            return np.frombuffer(index.store._read_start(name, 32), np.uint8)

    request, output = _core.UpdateRequest(), local_path(path)
    request.output, request.version, request.threads = output, version, threads
    request.is_subset = selection.subset
    if start is not None:
        request.start = local_path(start)
    if selection.rename is not None:
        request.rename = selection.renamed
    with errors_name(None):
        request.is_folder = output.is_dir() or output.suffix.lower() != ".safetensors"
        return _core.update_checkpoint(index, read, read_start, request, _warn, _announce_wait)


def _warn(path: Path, text: str) -> None:
    warnings.warn(f"{path}: {text}", stacklevel=4)


def _announce_wait(path: Path, text: str) -> None:
    # A warning would be shown only once, and a filter could turn the wait into an error.
    logging.getLogger("gradwire").warning("gradwire: %s: %s", path, text)
