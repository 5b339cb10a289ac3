"""Compress and decompress whole tensors: the calls that most programs need."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal, overload

import numpy as np
from numpy.typing import NDArray

from gradwire import _core
from gradwire._coding.options import method_options, output_budget, thread_count, warn_if_over_limit
from gradwire._tensors.arrays import (
    BytesLike,
    Framework,
    check_framework,
    raw_bytes,
    raw_tensor,
    reference_bytes,
    reference_of,
    to_framework,
)
from gradwire._tensors.targets import Target
from gradwire.dtypes import numpy_dtype, parse_dtype
from gradwire.errors import ArgumentError


def compress(
    x: Any,
    *,
    method: str = "lossless",
    level: int = 2,
    coder: str = "auto",
    tables: str = "hybrid",
    threads: int = 1,
    dtype: Any = None,
    checksum: bool = True,
    reference: Any = None,
) -> bytes:
    """Compress one tensor into one frame.

    x: NumPy array or scalar, torch tensor on any device, or an exporter of DLPack or the buffer
    protocol; any shape and strides; any float, integer or bool dtype of safetensors, or complex64.
    It is not modified, and is copied only if it is strided or on a device.
    method: "lossless", "lossless(level=3,coder=ans)", "hhuff" or "dhuff" (hybrid or dynamic Huffman
    coding of predicted exponents), or "none" (stored); it overrides the keywords. Or a lossy one,
    such as "topk(keep=0.01)": see ``compress_lossy``. level: 0
    (single pass, fastest), 1 (entropy-coded exponents), 2, 3 (smallest, slowest). coder: "auto",
    "huffman", "ans", "stored". tables: "hybrid", "dynamic", "static", "gennorm". Level 0 has its
    own coder and ignores both, except for coder="stored".
    threads: the bytes do not depend on it. checksum: cover headers and values by XXH3-64.
    dtype: what the bits of bytes or integers mean, as in ``compress(bits, dtype="bfloat16")``.
    reference: an earlier version of ``x``, of the same dtype and shape, that the receiver has too.
    The frame is then a lossless delta, if that is smaller. With "delta_dnn(error=1e-4)" the delta
    is error-bounded instead, and the next reference must be the decompressed tensor. Other lossy
    methods take no reference.

    Returns the frame; at most ``compress_bound(dtype, n)`` bytes (lossy methods may exceed it),
    usually 40 to 90 % of the input.
    Raises ArgumentError for an unsupported dtype or an invalid option.
    Thread-safe; other Python threads run meanwhile. Peak memory: the frame twice, 4 MiB a thread.

    >>> import gradwire, numpy as np
    >>> gradient = np.random.default_rng(1).normal(0, 1e-3, (64, 256)).astype(np.float32)
    >>> frame = gradwire.compress(gradient)
    >>> len(frame) < gradient.nbytes
    True
    >>> gradwire.decompress(frame).tobytes() == gradient.tobytes()
    True
    """
    coding = method_options(
        method, level, coder, tables, threads, checksum, has_reference=reference is not None
    )
    tensor = raw_tensor(x, dtype)
    if coding.lossy:
        frame = _core.compress_lossy(*tensor, coding.lossy, "", bool(checksum), report=False)[0]
    elif reference is None:
        frame = _core.compress(*tensor, coding.options)
    else:
        former = reference_of(tensor, reference, dtype)
        frame, _, is_delta = _core.compress_delta(*tensor, former, coding.options, coding.error)
        if is_delta:
            return frame
    warn_if_over_limit(tensor.data.size, len(frame))
    return frame


@overload
def decompress(
    data: BytesLike,
    *,
    out: None = None,
    reference: Any = None,
    max_output: int | None = None,
    threads: int = 1,
    framework: Literal["numpy"] = "numpy",
) -> NDArray[Any]: ...
@overload
def decompress(
    data: BytesLike,
    *,
    out: Any,
    reference: None = None,
    max_output: int | None = None,
    threads: int = 1,
    framework: Framework = "numpy",
) -> Any: ...
@overload
def decompress(
    data: BytesLike,
    *,
    out: None = None,
    reference: Any = None,
    max_output: int | None = None,
    threads: int = 1,
    framework: Literal["torch"],
) -> Any: ...
def decompress(
    data: BytesLike,
    *,
    out: Any = None,
    reference: Any = None,
    max_output: int | None = None,
    threads: int = 1,
    framework: Framework = "numpy",
) -> Any:
    """Decompress one frame. The result is bit-identical unless the method was lossy.

    data: one whole frame, as bytes, bytearray, memoryview, mmap or uint8 array; not modified.
    out: writable NumPy array or torch tensor of the frame's dtype and shape, with any strides and
    on any device. Contiguous host memory is written directly. It is undefined after an error.
    reference: for a delta, the values that it was made against, as bytes or what ``compress``
    takes. It is not modified; ``apply`` works in place. Other frames ignore it.
    max_output: limit on the decompressed bytes; the default scales with the input and the memory.
    framework: "torch" for a tensor. Neither has an effect with ``out``.

    Returns ``out``, or a new array of the frame's dtype (ml_dtypes for bfloat16 and float8) and
    shape that owns its memory; ``torch.from_numpy`` shares it.
    Raises TruncatedError, CorruptError, UnsupportedError (newer version), LimitError (max_output),
    ArgumentError (``out`` does not fit, ``data`` is not one frame, ``reference`` is
    missing or another one than the frame was made with).
    Thread-safe; other Python threads run meanwhile.

    >>> import gradwire, numpy as np
    >>> frame = gradwire.compress(np.arange(6, dtype=np.int32).reshape(2, 3))
    >>> gradwire.decompress(frame)
    array([[0, 1, 2],
           [3, 4, 5]], dtype=int32)
    >>> out = np.empty((2, 3), np.int32)
    >>> gradwire.decompress(frame, out=out) is out
    True
    """
    check_framework(framework)
    budget, workers = output_budget(max_output), thread_count(threads)
    frame = _single_frame(data, "decompress_batch")
    if reference is not None:
        if out is not None:
            raise ArgumentError("out and reference exclude each other; use gradwire.apply")
        restored = _core.decompress_delta(frame, reference_bytes(reference), budget, workers)
        return to_framework(restored, framework)
    if out is not None:
        target = Target(out, *_core.tensor_header(frame))
        target.fill(lambda memory: _core.decompress_into(frame, memory, budget, workers))
        return out
    restored = _core.decompress(frame, budget, workers)
    return to_framework(restored, framework)


def apply(data: BytesLike, x: Any, *, max_output: int | None = None, threads: int = 1) -> Any:
    """Apply a delta to its reference, in place.

    data: one whole frame. x: the reference, as ``decompress`` takes ``out``; a frame that is not a
    delta overwrites it. max_output, threads: as for ``decompress``.

    Returns ``x``. Raises as ``decompress``, and ArgumentError when ``x`` holds other values.
    Nothing is written then, nor for a frame whose checksum is wrong; only a frame that was made by
    hand to contradict its reference leaves ``x`` undefined, with CorruptError.

    >>> import gradwire, numpy as np
    >>> old = np.random.default_rng(1).normal(0, 0.02, 50_000).astype(np.float16)
    >>> new = old.copy()
    >>> new[::100] = np.nextafter(new[::100], np.float16(1))
    >>> frame = gradwire.compress(new, reference=old)
    >>> len(frame) < new.nbytes / 50
    True
    >>> gradwire.apply(frame, old) is old, old.tobytes() == new.tobytes()
    (True, True)
    """
    budget, workers = output_budget(max_output), thread_count(threads)
    frame = _single_frame(data, "apply_batch")
    target = Target(x, *_core.tensor_header(frame), "x")
    if _core.is_delta(frame):
        target.fill(lambda memory: _core.apply_delta(frame, memory, budget, workers), reads=True)
    else:  # these checksums are verified while decoding, so decode aside
        values = np.empty(x.nbytes, np.uint8)
        _core.decompress_into(frame, values, budget, workers)
        target.fill(lambda memory: np.copyto(memory, values))
    return x


def lossless_methods() -> list[str]:
    """Return the lossless methods, as ``compress`` takes them.

    >>> import gradwire
    >>> gradwire.lossless_methods()
    ['lossless', 'none']
    """
    return [name for name, traits in _core.methods() if not traits.startswith("lossy")]


def compress_bound(dtype: Any, n: int) -> int:
    """Return the most bytes that the frame of a tensor can take.

    dtype: as for ``compress``. n: number of elements, at least 0.
    Raises ArgumentError for an unknown dtype or an n out of range.

    >>> import gradwire
    >>> gradwire.compress_bound("float32", 1000) >= 4000
    True
    """
    if not 0 <= n < 2**62:
        raise ArgumentError(f"n must be 0 to 2^62 - 1, got {n}")
    return _core.compress_bound(parse_dtype(dtype), n)


@dataclass(frozen=True)
class TensorInfo:
    """What a frame holds, and what was chosen in each stage of the codec."""

    name: str  #: "" for a frame of one tensor
    dtype: np.dtype[Any]
    shape: tuple[int, ...]
    elements: int
    original_bytes: int
    compressed_bytes: int
    pipeline: str  #: "planes", "scaled", "kernels", "lossy", "reference" (a delta), "view"
    prediction: str
    signs: str
    zeros: str
    fractions: str
    tables: str
    chunks: int
    constant_chunks: int
    stored_chunks: int
    checksums: bool
    changed: int = 0  #: of a delta: elements whose bits differ from the reference's
    reference_hash: int = 0  #: of a delta: XXH3-64 of the reference's bytes
    result_hash: int = 0  #: of a delta: XXH3-64 of the tensor's bytes

    @property
    def size_fraction(self) -> float:
        """Compressed size over original size, lower is better; 1.0 for an empty tensor."""
        return self.compressed_bytes / self.original_bytes if self.original_bytes else 1.0

    @property
    def bits_per_value(self) -> float:
        """Bits that an element takes; 0.0 for an empty tensor."""
        return 8 * self.compressed_bytes / self.elements if self.elements else 0.0


def make_info(fields: dict[str, Any]) -> TensorInfo:
    return TensorInfo(**{**fields, "dtype": numpy_dtype(fields["dtype"])})


def info(data: BytesLike) -> TensorInfo:
    """Read the headers of a frame of one tensor; no values are decoded.

    data: bytes-like, one whole frame. Raises as ``decompress``. For an archive: ``info_batch``.

    >>> import gradwire, numpy as np
    >>> found = gradwire.info(gradwire.compress(np.zeros((3, 5), np.float16)))
    >>> found.shape, found.dtype, found.original_bytes
    ((3, 5), dtype('float16'), 30)
    """
    return make_info(_core.tensor_info(_single_frame(data, "info_batch")))


def order0_bound(x: Any, *, dtype: Any = None) -> float:
    """Return the order-0 bound of a tensor, as a size fraction.

    x, dtype: as for ``compress``. For floats it is the entropy of the exponents, and of each whole
    byte of the fraction, with signs and other bits as they are: what coders without a model cannot
    go below. For other dtypes it is the entropy of the bytes, plane by plane. Raises ArgumentError
    as ``compress``.

    >>> import gradwire, numpy as np
    >>> gradwire.order0_bound(np.full(1000, 1.5, np.float16))  # sign and two odd bits remain
    0.1875
    """
    return _core.order0_bound(*raw_tensor(x, dtype))


def zero_share(x: Any, *, dtype: Any = None) -> float:
    """Return the fraction of elements whose bits are all zero, which excludes -0.0.

    x, dtype: as for ``compress``. Raises ArgumentError as ``compress``.

    >>> import gradwire, numpy as np
    >>> gradwire.zero_share(np.array([0.0, -0.0, 1.0, 0.0], np.float32))
    0.5
    """
    return _core.zero_share(*raw_tensor(x, dtype))


def _single_frame(data: Any, batch_function: str) -> NDArray[np.uint8]:
    frame = raw_bytes(data, "data")
    if _core.is_archive(frame):
        raise ArgumentError(f"data is an archive of many tensors; use {batch_function}")
    return frame
