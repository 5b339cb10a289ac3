"""The wire form of an ArrayRecord; see "Flower messages" in docs/spec/exchange-protocol.md.

All frames of a record share one Array, because Flower makes two requests for each Array.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord
from numpy.typing import NDArray

import gradwire
from gradwire import _core
from gradwire._tensors.places import errors_name
from gradwire.dtypes import numpy_dtype, parse_dtype
from gradwire.errors import ArgumentError, CorruptError, UnsupportedError

KEY = "gradwire"  #: of the server's ConfigRecord, and of the archive in a packed record
#: Flower shows this in the error of a client that cannot read the array.
STYPE = "gradwire.1 (needs gradwire_mod)"
RESEND = "gradwire cannot decode the weights"  #: begins the error that asks for full frames
UNSENT = "gradwire cannot encode the reply"  #: begins the error of a client whose update is refused

TENSOR, _PLAIN = "tensor", "plain"
FLOATS = ("f16", "f32", "f64")  #: also the kinds of entries that hold an update

Values = NDArray[Any]
Record = Mapping[str, Any]
#: (name, values, reference) -> (kind, frame)
Encode = Callable[[str, Values, Values | None], tuple[str, bytes]]
Check = Callable[[str, tuple[int, ...]], None]


def exact(spec: str) -> Encode:
    """Code losslessly, with the options of ``spec`` if that is a lossless one."""
    method = "lossless" if _core.is_lossy_method(spec) else spec
    return lambda _, new, old: (TENSOR, gradwire.compress(new, method=method, reference=old))


def snapshot(record: Record) -> Any:
    """A record that shares the immutable data but does not follow changes to ``record``."""
    return ArrayRecord(dict(record))


def reference_record(request: Mapping[str, Record], key: str) -> Record:
    """The record of a request that a reply's record is coded against; their keys may differ."""
    return request[key if key in request else min(request)]


def pairs_of(record: Record, reference: Record) -> Iterator[tuple[str, Values, Values]]:
    """The name, values and reference of each float array that has one."""
    for name, array in record.items():
        if (new := _values(array)) is not None and new.dtype.kind == "f":
            old = _reference(reference.get(name), new.dtype, new.shape)
            if old is not None:
                yield name, new, old


def pack(record: Record, reference: Record, encode: Encode) -> Any:
    frames, packed = {}, ArrayRecord()
    for name, array in record.items():
        if (values := _values(array)) is None:
            kind, frame = _PLAIN, b""
            packed[f"{_PLAIN}:{name}"] = array
        else:
            old = _reference(reference.get(name), values.dtype, values.shape)
            with errors_name(None, name):
                kind, frame = encode(name, values, old)
        frames[f"{kind}:{name}"] = np.frombuffer(frame, np.uint8)
    archive = gradwire.compress_batch(frames, method="none")
    packed[KEY] = Array("uint8", (len(archive),), STYPE, archive)
    return packed


def is_packed(record: Record) -> bool:
    return KEY in record and record[KEY].stype == STYPE


def unpack(packed: Record, reference: Record, check: Check = lambda *_: None) -> Any:
    """Invert ``pack``. ``check`` sees each shape before it is allocated. Raises GradwireError."""
    if not is_packed(packed):
        raise UnsupportedError(
            "the arrays are not in this version's format; put gradwire_mod first in the "
            "ClientApp's mods, and use one gradwire version on all nodes"
        )
    archive, record = packed[KEY].data, ArrayRecord()
    for entry, frame in gradwire.decompress_batch(archive, max_output=len(archive) or 1).items():
        kind, _, name = str(entry).partition(":")
        with errors_name(None, name):
            if kind == _PLAIN and entry in packed:
                check(name, tuple(packed[entry].shape))
                record[name] = packed[entry]
            elif kind in (TENSOR, *FLOATS):
                dtype, shape = _core.tensor_header(np.frombuffer(frame, np.uint8))
                check(name, shape)
                old = _reference(
                    reference.get(name), numpy_dtype(dtype if kind == TENSOR else kind), shape
                )
                size = math.prod(shape) * numpy_dtype(dtype).itemsize
                record[name] = Array(decode(kind, frame, old, size or 1))
            else:
                raise CorruptError(f"invalid entry of kind {kind!r}")
    return record


def decode(kind: str, frame: bytes | Values, old: Values | None, size: int) -> Values:
    if kind == TENSOR:
        return gradwire.decompress(frame, reference=old, max_output=size)
    if old is None:
        raise CorruptError("an update for a tensor that was not sent")
    return np.asarray(old + gradwire.decompress(frame, max_output=size), old.dtype)


def _values(array: Any) -> Values | None:
    """None for what has no codec, such as strings or another serialization."""
    try:
        values: Values = array.numpy()
        parse_dtype(values.dtype)
    except (TypeError, ArgumentError):
        return None
    return values


def _reference(array: Any, dtype: np.dtype[Any], shape: tuple[int, ...]) -> Values | None:
    old = None if array is None else _values(array)
    if old is None or old.shape != shape:
        return None
    if old.dtype.kind == dtype.kind == "f":  # FedAdam sends float64 to float32 models
        with np.errstate(over="ignore", invalid="ignore"):
            return old.astype(dtype, copy=False)
    return old if old.dtype == dtype else None
