"""Lossy methods on single tensors: frames of what a method keeps, and what it lost."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from gradwire import _core
from gradwire._coding.options import lossy_spec, warn_if_over_limit
from gradwire._tensors.arrays import raw_tensor
from gradwire.errors import ArgumentError


@dataclass(frozen=True)
class LossyReport:
    """What a tensor lost, and where its bytes went."""

    elements: int
    selected: int  #: elements that are sent; all of a tensor sent losslessly
    index_bytes: int  #: that say which
    value_bytes: int  #: of their values, scales included
    relative_l2: float  #: norm of the error / norm of the tensor; 0 for zeros
    largest_error: float  #: of an element, absolute
    sign_agreement: float  #: share of the elements that are not 0 whose sign is kept


def compress_lossy(
    x: Any, method: str, *, name: str = "", dtype: Any = None, checksum: bool = True
) -> tuple[bytes, LossyReport]:
    """Compress one tensor with a lossy method, and measure the error.

    x, dtype: as for ``compress``; float32, bfloat16 or float16. method: such as "topk(keep=0.01)"
    or "qsgd(levels=7)"; see ``lossy_methods``, and ``gradwire methods NAME`` for the parameters.
    The tensor is coded as in the first training step on one rank, so one-dimensional tensors stay
    lossless unless the method has dense_vectors=false. name: seeds stochastic methods.

    Returns the frame, which ``compress`` makes of the same method as well, and the report.
    Raises ArgumentError for another dtype, an unknown method, NaN or infinity (unless nan=pass).
    Thread-safe; other Python threads run meanwhile.

    >>> import gradwire, numpy as np
    >>> gradient = np.random.default_rng(1).normal(0, 1e-3, (64, 256)).astype(np.float32)
    >>> frame, report = gradwire.compress_lossy(gradient, "topk(keep=0.25)")
    >>> report.selected, report.relative_l2 < 0.6
    (4096, True)
    >>> restored = gradwire.decompress(frame)
    >>> int(np.count_nonzero(restored == gradient))
    4096
    """
    spec = lossy_spec(method)
    if not isinstance(name, str):
        raise ArgumentError(f"name must be a string, got {name!r}")
    tensor = raw_tensor(x, dtype)
    frame, report = _core.compress_lossy(*tensor, spec, name, bool(checksum), report=True)
    warn_if_over_limit(tensor.data.size, len(frame))
    return frame, LossyReport(**report)


def lossy_methods() -> list[str]:
    """Return the names of the lossy methods, including the experimental ones.

    ``compress_lossy`` takes only those that code a tensor by itself. It rejects methods that work
    only between ranks, such as "powersgd", and "delta_dnn", which needs a reference.

    >>> import gradwire
    >>> "topk" in gradwire.lossy_methods()
    True
    """
    return [name for name, traits in _core.methods() if traits.startswith("lossy")]
