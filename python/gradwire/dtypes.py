"""Element types: gradwire's names beside NumPy's (with ml_dtypes) and torch's.

In: dtypes of NumPy, ml_dtypes or torch, or names. Out: gradwire's names ("f32", "bf16", ...), which
are what the C++ library takes, and the dtypes that they stand for.
"""

from __future__ import annotations

import functools
from typing import Any

import numpy as np

from gradwire import _core
from gradwire.errors import ArgumentError

__all__ = ["numpy_dtype", "parse_dtype", "torch_name"]

# These are torch's names, which are also those of NumPy and ml_dtypes.
_TORCH = {
    "f32": "float32",
    "bf16": "bfloat16",
    "f16": "float16",
    "f64": "float64",
    "f8_e4m3": "float8_e4m3fn",
    "f8_e5m2": "float8_e5m2",
    "i8": "int8",
    "u8": "uint8",
    "i16": "int16",
    "u16": "uint16",
    "i32": "int32",
    "u32": "uint32",
    "i64": "int64",
    "u64": "uint64",
    "bool": "bool",
    "f8_e8m0": "float8_e8m0fnu",
    "f8_e4m3fnuz": "float8_e4m3fnuz",
    "f8_e5m2fnuz": "float8_e5m2fnuz",
    "c64": "complex64",
    "f4x2": "float4_e2m1fn_x2",
}
_TORCH_NAMES = {f"torch.{torch}": name for name, torch in _TORCH.items()}
_EXTENSIONS = [name for name in _TORCH if name.startswith(("bf16", "f8_", "f4"))]


@functools.cache
def numpy_dtype(name: str) -> np.dtype[Any]:
    """Return the NumPy dtype that a gradwire name stands for."""
    if name not in _EXTENSIONS:
        return np.dtype(_TORCH[name])
    import ml_dtypes  # It takes several times as long to import as NumPy does.

    # A one-byte type that ml_dtypes lacks is a record with one field of its name.
    return np.dtype(getattr(ml_dtypes, _TORCH[name], [(_TORCH[name], np.uint8)]))


_NAMES = {numpy_dtype(name): name for name in _TORCH if name not in _EXTENSIONS}


def torch_name(name: str) -> str:
    """Return the attribute of ``torch`` that a gradwire name stands for."""
    return _TORCH[name]


def parse_dtype(dtype: Any) -> str:
    """Return gradwire's name of a dtype.

    dtype: a NumPy, ml_dtypes or torch dtype, a scalar type such as ``numpy.float32``, or a name in
    any usual spelling, such as "fp16", "F16", "half" or "torch.float16".
    Raises ArgumentError, naming the dtype, if it is not supported.

    >>> parse_dtype("bfloat16"), parse_dtype(np.float32), parse_dtype("F8_E4M3")
    ('bf16', 'f32', 'f8_e4m3')
    """
    if isinstance(dtype, str):
        return _core.parse_dtype(dtype)
    if isinstance(dtype, np.dtype) and (known := _NAMES.get(dtype)):  # str(dtype) is slow
        return known
    if str(dtype) in _TORCH_NAMES:
        return _TORCH_NAMES[str(dtype)]
    try:
        parsed = np.dtype(dtype)
    except TypeError:
        raise ArgumentError(f"dtype {dtype!r} is not supported; use {', '.join(_TORCH)}") from None
    if parsed not in _NAMES:
        _NAMES.update({numpy_dtype(name): name for name in _EXTENSIONS})
    name = _NAMES.get(parsed)
    if name is None:
        raise ArgumentError(f"dtype {parsed} {_why_not(parsed)}; supported are {', '.join(_TORCH)}")
    return name


def _why_not(dtype: np.dtype[Any]) -> str:
    if not dtype.isnative:
        return "is not in this machine's byte order (x.astype(x.dtype.newbyteorder('=')) converts)"
    if dtype.hasobject:
        return "holds Python objects, not numbers"
    return "has no codec"
