"""The tensors of a .safetensors file, mapped into memory."""

from __future__ import annotations

import mmap
import os
from pathlib import Path
from typing import NamedTuple

import numpy as np

from gradwire import _core
from gradwire._storage.places import errors_name
from gradwire._tensors.arrays import Bytes


class StoredTensor(NamedTuple):
    """A tensor of a file, with the dtype and shape that its header has."""

    dtype: str
    shape: tuple[int, ...]
    data: Bytes


class SafetensorsFile(NamedTuple):
    header: bytes
    tensors: dict[str, StoredTensor]  #: in the order of their data


def map_file(path: Path) -> Bytes:
    """Raises FileError."""
    with errors_name(path), open(path, "rb") as file:
        if os.fstat(file.fileno()).st_size == 0:
            return np.empty(0, np.uint8)
        return np.frombuffer(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ), np.uint8)


def read_safetensors(path: Path) -> SafetensorsFile | None:
    """Return None for a file that is missing, damaged or truncated. Raises FileError."""
    header = _core.read_safetensors_header(path)
    if header is None or not header.data:
        return None
    data = map_file(path)
    tensors, at = {}, len(header.data)
    for x in header.entries:
        tensors[x.name] = StoredTensor(x.dtype, tuple(x.shape), data[at : at + x.size])
        at += x.size
    return SafetensorsFile(header.data, tensors) if at == data.size else None
