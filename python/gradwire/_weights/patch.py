"""Deltas as sparse patches, for inference servers that know nothing of frames."""

from __future__ import annotations

import io
import json
import os
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradwire import _core
from gradwire._storage.archives import read_archive
from gradwire._storage.io import File, name_of, read_file, warn_if_misnamed, write_file
from gradwire._tensors.arrays import BytesLike, RawTensor, raw_bytes, raw_tensor, to_torch
from gradwire._tensors.changes import changed_positions
from gradwire._tensors.nested import STRUCTURE, flatten, state_of
from gradwire._tensors.places import errors_name
from gradwire._weights.adapt import FLOATS
from gradwire.dtypes import numpy_dtype, parse_dtype
from gradwire.errors import ArgumentError


class SparsePatch(dict[str, NDArray[Any]]):
    """``NAME.indices`` and ``NAME.values`` of each tensor that changed."""

    shapes: dict[str, tuple[int, ...]]  #: the full shape of each
    unpatchable: dict[str, str]  #: those that vLLM does not take as sparse patches, and why
    dense: dict[str, NDArray[Any]]  #: all new values of the unpatchable ones

    def checkpoint_patches(self) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
        """Return keyword arguments for vLLM's ``CheckpointWeightPatch``, with torch tensors.

        The first list has the sparse patches, the second dense ones for the unpatchable tensors.
        """
        sparse: list[dict[str, Any]] = []
        dense: list[dict[str, Any]] = []
        for name, shape in self.shapes.items():
            values = to_torch(*raw_tensor(self.dense.get(name, self[f"{name}.values"]))).reshape(-1)
            fields = {"name": name, "shape": shape, "dtype": values.dtype, "values": values}
            if name in self.dense:
                dense.append(fields)
            else:
                sparse.append({**fields, "indices": to_torch(*raw_tensor(self[f"{name}.indices"]))})
        return sparse, dense


def to_sparse_patch(
    frame: BytesLike | File,
    reference: Any,
    *,
    path: File | None = None,
    threads: int = 1,
    max_output: int | None = None,
) -> SparsePatch:
    """Make a sparse patch of an archive frame.

    frame: the frame or a .gw file, such as a version's file. reference: the tensors that it starts
    from, arrays or torch tensors by name. path: write a .safetensors file, too, with ``sparse``,
    ``sparsity``, ``changed_params``, ``shapes`` and ``unpatchable`` as metadata. threads,
    max_output: as for ``decompress_batch``.
    Returns for each tensor NAME that changed ``NAME.indices``, flat indices in ascending order,
    int32 (int64 from 2^31 elements on), and ``NAME.values``, the new values there. Of a tensor that
    the reference does not have these are all elements. Raises as ``decompress_batch``,
    ArgumentError for a tensor of another dtype or shape, and FileError.

    >>> import gradwire, numpy as np
    >>> old = {"w": np.zeros(5, np.float32), "b": np.ones(3, np.float32)}
    >>> new = {"w": np.array([0, 0, 7, 0, 9], np.float32), "b": old["b"]}
    >>> gradwire.to_sparse_patch(gradwire.compress_batch(new, reference=old), old)
    {'w.indices': array([2, 4], dtype=int32), 'w.values': array([7., 9.], dtype=float32)}
    """
    data: Any = frame
    # A memory map has read() too, but is bytes-like.
    if isinstance(frame, str | os.PathLike | io.IOBase):
        with errors_name(name_of(data)):
            data = read_file(data)
    former = state_of(reference)
    new = read_archive(raw_bytes(data, "frame"), max_output, threads, former)
    if new.pop(STRUCTURE, None) is not None:
        former = flatten(former)
    patch = SparsePatch()
    patch.shapes, patch.unpatchable, patch.dense = {}, {}, {}
    for name, array in new.items():
        with errors_name(None, name):
            old = raw_tensor(former[name]) if name in former else None
            positions = _positions(raw_tensor(array), old)
        if positions.size:
            patch[f"{name}.indices"] = positions
            patch[f"{name}.values"] = values = array.reshape(-1)[positions]
            patch.shapes[name] = array.shape
            if reason := _why_unpatchable(positions, values):
                patch.unpatchable[name], patch.dense[name] = reason, array
    if path is not None:
        warn_if_misnamed(path, ".safetensors")
        elements = sum(array.size for array in new.values())
        _write_safetensors(
            path, patch, _metadata(patch, elements), frame if data is not frame else None
        )
    return patch


def _why_unpatchable(indices: NDArray[Any], values: NDArray[Any]) -> str | None:
    """vLLM marks unchanged elements with NaN, and transfers indices as int32."""
    dtype = parse_dtype(values.dtype)
    if dtype not in FLOATS and not dtype.startswith(("f8_e4", "f8_e5")):
        return f"dtype {dtype} cannot be masked with NaN"
    with np.errstate(invalid="ignore"):
        if np.isnan(values).any():
            return "a new value is NaN"
    return None if indices.dtype == np.int32 else "its indices do not fit int32"


def _positions(new: RawTensor, old: RawTensor | None) -> NDArray[Any]:
    width = numpy_dtype(new.dtype).itemsize
    size = new.data.size // width
    if old is None:
        return np.arange(size, dtype=np.int32 if size < 2**31 else np.int64)
    if (old.dtype, tuple(old.shape)) != (new.dtype, tuple(new.shape)):
        raise ArgumentError(
            f"reference holds {numpy_dtype(old.dtype)} of shape {tuple(old.shape)}, the frame "
            f"{numpy_dtype(new.dtype)} of shape {tuple(new.shape)}"
        )
    positions = changed_positions(new.data, old.data, width, size)
    assert positions is not None
    return positions


def _metadata(patch: SparsePatch, elements: int) -> dict[str, str]:
    names = list(patch.shapes)
    changed = sum(patch[f"{name}.indices"].size for name in names)
    sparsity = 1 - changed / elements if elements else 1.0
    return {
        "format": "pt",
        "sparse": "True",
        "sparsity": f"{sparsity:.6f}",
        "changed_params": json.dumps(names),
        "shapes": json.dumps(patch.shapes),
        "unpatchable": json.dumps(patch.unpatchable),
    }


def _write_safetensors(
    path: File, tensors: dict[str, NDArray[Any]], metadata: dict[str, str], source: Any
) -> None:
    raws = {name: raw_tensor(array) for name, array in tensors.items()}
    entries = [_core.SafetensorsEntry(name, x.dtype, x.shape) for name, x in raws.items()]
    header = _core.make_safetensors_header(entries, metadata)
    pieces = [np.frombuffer(header.data, np.uint8), *(raws[x.name].data for x in header.entries)]
    write_file(path, np.concatenate(pieces).data, source)
