"""The header of a .safetensors file, both ways."""

from __future__ import annotations

import json
import mmap
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import numpy as np

from gradwire._storage.places import errors_name
from gradwire._tensors.arrays import Bytes, element_count
from gradwire.dtypes import numpy_dtype
from gradwire.errors import CorruptError


class StoredTensor(NamedTuple):
    """A tensor of a file, with the dtype and shape that its header has."""

    dtype: str
    shape: tuple[int, ...]
    data: Bytes


class SafetensorsFile(NamedTuple):
    header: bytes
    tensors: dict[str, StoredTensor]  #: in the order of their data


def header_kind(dtype: str, shape: tuple[int, ...]) -> tuple[str, tuple[int, ...]]:
    """A dtype and shape as a header has them. It counts 4-bit values, and gradwire their pairs."""
    if dtype == "f4x2":
        return "F4", (*shape[:-1], 2 * element_count(shape[-1:]))
    return dtype.upper(), tuple(shape)


def make_header(
    kinds: Mapping[str, tuple[str, tuple[int, ...]]], metadata: dict[str, str]
) -> tuple[bytes, list[str]]:
    """Return the header for tensors of these dtypes and shapes, and the order of their data."""
    entries: dict[str, object] = {"__metadata__": metadata}
    # Wider elements first: each tensor then begins at a multiple of its element's size.
    order = sorted(kinds, key=lambda name: -numpy_dtype(kinds[name][0]).itemsize)
    at = 0
    for name in order:
        end = at + element_count(kinds[name][1]) * numpy_dtype(kinds[name][0]).itemsize
        dtype, shape = header_kind(*kinds[name])
        entries[name] = {"dtype": dtype, "shape": shape, "data_offsets": [at, end]}
        at = end
    text = json.dumps(entries).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text, order


def read_safetensors(path: Path) -> SafetensorsFile:
    """Map a file into memory. Raises CorruptError or FileError."""
    with errors_name(path), open(path, "rb") as file:
        try:
            mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
            header = mapped[: 8 + int.from_bytes(mapped[:8], "little")]
            entries = json.loads(header[8:])
            entries.pop("__metadata__", None)
            data, at = np.frombuffer(mapped, np.uint8)[len(header) :], 0
            tensors = {}
            for name, entry in sorted(entries.items(), key=lambda item: item[1]["data_offsets"]):
                start, end = entry["data_offsets"]
                if not at == start <= end <= data.size:
                    raise ValueError(f"tensor {name!r} has wrong offsets")
                tensors[name] = StoredTensor(entry["dtype"], tuple(entry["shape"]), data[at:end])
                at = end
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise CorruptError(f"not a whole .safetensors file: {error}") from None
    return SafetensorsFile(header, tensors)
