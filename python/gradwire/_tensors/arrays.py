"""Anything that holds numbers, as flat bytes and back.

In: NumPy arrays and scalars, torch tensors, exporters of DLPack or of the buffer protocol.
Out: ``RawTensor``, a flat uint8 view with dtype and shape; arrays or tensors over restored bytes.
Assumes: nothing of the input; it is never written to, and copied only if strided or on a device.
"""

from __future__ import annotations

import functools
import math
import sys
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradwire.dtypes import numpy_dtype, parse_dtype, torch_name
from gradwire.errors import ArgumentError, UnsupportedError

if TYPE_CHECKING:
    from collections.abc import Buffer, Iterable

type Bytes = NDArray[np.uint8]
type BytesLike = Buffer | Bytes
type Framework = Literal["numpy", "torch"]

_CPU = 1  # DLPack's kDLCPU
_INTEGERS = {"u8", "i8", "u16", "i16", "u32", "i32", "u64", "i64"}


class RawTensor(NamedTuple):
    """A tensor as the C++ library wants it."""

    data: Bytes
    dtype: str
    shape: tuple[int, ...]


class Location(NamedTuple):
    """Where a tensor's elements are. Tied tensors have equal locations."""

    device: str
    address: int
    strides: tuple[int, ...]  #: in bytes
    shape: tuple[int, ...]
    dtype: str | None
    lazy: tuple[bool, bool] = (False, False)  #: torch's negation and conjugation flags


def location(x: Any) -> Location | None:
    """Return None for an empty tensor, and for what is neither NumPy's nor torch's."""
    if isinstance(x, np.ndarray) and x.size and not isinstance(x, np.ma.MaskedArray):
        return Location("cpu", x.ctypes.data, x.strides, x.shape, supported_dtype(x.dtype))
    if not is_torch_tensor(x):
        return None
    check_dense(x)
    try:
        start = x.untyped_storage().data_ptr()
    except RuntimeError:  # lazy devices and wrapper subclasses show no address
        start = 0
    if not start or not x.numel():
        return None
    width = x.element_size()
    return Location(
        str(x.device),
        start + width * x.storage_offset(),
        tuple(width * stride for stride in x.stride()),
        tuple(x.shape),
        supported_dtype(x.dtype),
        (x.is_neg(), x.is_conj()),
    )


def raw_tensor(x: Any, dtype: Any = None) -> RawTensor:
    """Look at the bytes of ``x``. dtype: what its raw bits mean, where ``x`` cannot say."""
    if is_torch_tensor(x):
        raw = _from_torch(x)
    elif _is_foreign_dlpack(x):
        raw = _from_dlpack(x)
    else:
        raw = _from_numpy(_as_numpy(x), named_later=dtype is not None)
    return raw if dtype is None else _reinterpret(raw, parse_dtype(dtype))


def torch_bits(x: Any) -> Any:
    """View a dense CPU torch tensor as a NumPy array of integers in the same shape.

    Returns None for everything else, which ``raw_tensor`` converts or rejects with a reason.
    """
    if not is_torch_tensor(x) or _is_sharded(x) or not x.is_cpu:
        return None
    try:
        return x.view(torch_integer(x.dtype)).numpy()
    except (ArgumentError, TypeError, RuntimeError):
        return None


@functools.lru_cache
def supported_dtype(dtype: Any) -> str | None:
    """Return gradwire's name of a NumPy or torch dtype, or None if it has no codec."""
    try:
        return parse_dtype(dtype)
    except ArgumentError:
        return None


@functools.cache
def torch_integer(dtype: Any) -> Any:
    """The torch integer dtype of the same size."""
    return getattr(sys.modules["torch"], f"int{8 * numpy_dtype(parse_dtype(dtype)).itemsize}")


def reference_of(tensor: RawTensor, reference: Any, dtype: Any = None) -> Bytes:
    """Look at the bytes of an earlier version of a tensor; dtype as for ``raw_tensor``."""
    raw = raw_tensor(reference, dtype)
    if (raw.dtype, raw.shape) != (tensor.dtype, tensor.shape):
        found, wanted = numpy_dtype(raw.dtype), numpy_dtype(tensor.dtype)
        raise ArgumentError(
            f"reference holds {found} of shape {raw.shape}, x {wanted} of shape {tensor.shape}"
        )
    return raw.data


def reference_bytes(reference: Any) -> Bytes:
    """Look at the bytes of a frame's reference, which the frame itself knows by size and hash."""
    return raw_tensor(reference).data


def raw_bytes(data: Any, what: str) -> Bytes:
    """Look at a bytes-like object, such as a frame or a mapped file, as uint8."""
    if is_torch_tensor(data):
        return _from_torch(data).data
    try:
        return np.frombuffer(data, np.uint8)
    except (TypeError, ValueError, BufferError):
        kind = type(data).__name__
        raise ArgumentError(f"{what} must be contiguous and bytes-like, got {kind}") from None


def writable_bytes(out: Any) -> Bytes:
    """Look at a writable buffer as uint8."""
    data = raw_bytes(out, "out")
    if not data.flags.writeable:
        raise ArgumentError(f"out must be writable, got a read-only {type(out).__name__}")
    return data


def check_framework(framework: str) -> None:
    if framework not in ("numpy", "torch"):
        raise ArgumentError(f"framework must be 'numpy' or 'torch', got {framework!r}")


def to_framework(raw: tuple[Bytes, str, Iterable[int]], framework: Framework) -> Any:
    return to_torch(*raw) if framework == "torch" else to_numpy(*raw)


def to_numpy(data: Bytes, dtype: str, shape: Iterable[int]) -> NDArray[Any]:
    """Make an array over restored bytes, without a copy."""
    array: NDArray[Any] = data.view(numpy_dtype(dtype)).reshape(tuple(shape))
    return array


def to_torch(data: Bytes, dtype: str, shape: Iterable[int]) -> Any:
    """Make a torch tensor over restored bytes, without a copy."""
    import torch

    torch_dtype = getattr(torch, torch_name(dtype), None)
    if torch_dtype is None:
        raise UnsupportedError(f"PyTorch {torch.__version__} has no {torch_name(dtype)}")
    if data.size == 0:  # NumPy gives an empty array strides that torch does not view
        return torch.empty(tuple(shape), dtype=torch_dtype, device="cpu")
    return torch.from_numpy(data).view(torch_dtype).reshape(tuple(shape))


def is_torch_tensor(x: Any) -> bool:
    """Tell a torch tensor without importing torch: whoever has one has imported it."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(x, getattr(torch, "Tensor", ()))


def _is_sharded(x: Any) -> bool:
    return hasattr(x, "full_tensor") or hasattr(x, "local_shards")


def check_dense(x: Any) -> None:
    """Reject a torch tensor whose values are not one strided array, and say what to call."""
    if _is_sharded(x):
        calls = "x.full_tensor() or x.to_local()" if hasattr(x, "to_local") else "x.local_tensor()"
        raise ArgumentError(
            f"a {type(x).__name__} is sharded across ranks; pass {calls}, or gather the model with "
            "torch.distributed.checkpoint.state_dict.get_model_state_dict(model, "
            "options=StateDictOptions(full_state_dict=True)) on every rank"
        )
    if x.is_meta:
        raise ArgumentError("a tensor on the meta device has no values")
    if x.is_nested:
        raise ArgumentError("torch tensor is nested; pass the parts of x.unbind()")
    if x.is_quantized:
        raise ArgumentError("torch tensor is quantized; pass x.int_repr() or x.dequantize()")
    if x.layout != sys.modules["torch"].strided:
        raise ArgumentError(f"torch tensor is {x.layout}; pass x.to_dense()")


def _from_torch(x: Any) -> RawTensor:
    check_dense(x)
    dtype = parse_dtype(x.dtype)
    shape = tuple(x.shape)
    # As integers, because NumPy lacks some dtypes and torch cannot copy all of them.
    bits = x.detach().resolve_conj().resolve_neg().view(torch_integer(x.dtype)).contiguous().cpu()
    try:
        return RawTensor(_flat(bits.numpy()), dtype, shape)
    except (RuntimeError, TypeError) as error:
        raise ArgumentError(f"convert the {type(x).__name__} to a plain tensor: {error}") from None


def _is_foreign_dlpack(x: Any) -> bool:
    return hasattr(x, "__dlpack__") and not isinstance(x, np.ndarray | np.generic)


def _from_dlpack(x: Any) -> RawTensor:
    import ml_dtypes  # noqa: F401  # It teaches NumPy DLPack's bf16 and f8.

    device = x.__dlpack_device__()[0]
    try:
        host = np.from_dlpack(x, device=None if device == _CPU else "cpu")
    except Exception as error:  # Exporters raise what they like.
        if device != _CPU:
            raise ArgumentError(
                f"{type(x).__name__} is on DLPack device {int(device)}, not on the CPU, and cannot "
                f"be copied there: {error}"
            ) from None
        if not hasattr(x, "__array__"):
            raise ArgumentError(f"cannot read {type(x).__name__} by DLPack: {error}") from None
        host = np.asarray(x)
    return _from_numpy(host)


def _as_numpy(x: Any) -> NDArray[Any]:
    if isinstance(x, np.ma.MaskedArray):
        raise ArgumentError("a masked array would lose its mask; compress x.data and x.mask")
    if isinstance(x, np.ndarray | np.generic | bool | int | float | complex):
        return np.asarray(x)
    if isinstance(x, str | list | tuple) or x is None:
        raise ArgumentError(f"cannot compress {type(x).__name__}; pass an array, np.array(x)")
    if isinstance(x, dict):
        raise ArgumentError("cannot compress dict as one tensor; use compress_batch or save")
    try:
        return np.asarray(memoryview(x))
    except (TypeError, ValueError, BufferError) as error:
        if hasattr(x, "__array__"):
            return np.asarray(x)
        reason = str(error)
        if hasattr(x, "state_dict"):
            reason = "pass its state_dict()"
        elif isinstance(error, TypeError):
            reason = "nothing is pickled; convert it to a tensor or, in a mapping, a dict or str"
        raise ArgumentError(f"cannot compress {type(x).__name__}: {reason}") from None


def _from_numpy(array: NDArray[Any], *, named_later: bool = False) -> RawTensor:
    if named_later and array.dtype.kind == "V" and f"u{array.itemsize}" in ("u1", "u2", "u4", "u8"):
        array = array.view(f"u{array.itemsize}")  # raw bits, as NumPy loads unknown types
    dtype = parse_dtype(array.dtype)
    return RawTensor(_flat(array), dtype, array.shape)


def _flat(array: NDArray[Any]) -> Bytes:
    # ascontiguousarray would turn 0-d into 1-d, so the copy is spelled out.
    contiguous = array if array.flags.c_contiguous else array.copy(order="C")
    return contiguous.reshape(-1).view(np.uint8)


def _reinterpret(raw: RawTensor, dtype: str) -> RawTensor:
    """Bytes or integers as the values whose bits they hold."""
    if raw.dtype == dtype:
        return raw
    size, new_size = (numpy_dtype(name).itemsize for name in (raw.dtype, dtype))
    if raw.dtype not in _INTEGERS or size not in (1, new_size):
        raise ArgumentError(
            f"dtype={numpy_dtype(dtype)} says what raw bits mean and x holds "
            f"{numpy_dtype(raw.dtype)}; convert x, or pass x.view() of unsigned integers"
        )
    if size == new_size:
        return RawTensor(raw.data, dtype, raw.shape)
    last = raw.shape[-1] * size if raw.shape else size
    if not raw.shape or last % new_size:
        raise ArgumentError(f"x has rows of {last} bytes, not a multiple of {new_size} ({dtype})")
    return RawTensor(raw.data, dtype, (*raw.shape[:-1], last // new_size))


def element_count(shape: Iterable[int]) -> int:
    """Return the product of the sizes, 1 for a scalar."""
    return math.prod(shape)
