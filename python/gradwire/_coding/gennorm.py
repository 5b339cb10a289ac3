"""The fit of a generalized normal distribution (GenNorm) to the values of a tensor."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np

from gradwire import _core
from gradwire._tensors.arrays import raw_tensor
from gradwire.dtypes import numpy_dtype
from gradwire.errors import ArgumentError


@dataclass(frozen=True)
class GennormFit:
    """A distribution whose nonzero values have a density proportional to exp(-(|x| / alpha)^beta).

    In SciPy, it is ``scipy.stats.gennorm(beta, scale=alpha)``.
    """

    beta: float  #: The shape: 2 is normal, 1 is Laplace, and less has heavier tails.
    alpha: float  #: The scale, in the unit of the values; 0 if all of them are zero.
    zero_fraction: float  #: The fraction of exact zeros, which the fit leaves out.


def fit_gennorm(x: Any, *, dtype: Any = None) -> GennormFit:
    """Fit a generalized normal distribution, centered on zero, to all elements of a tensor.

    The fit maximizes the likelihood of the nonzero values, so it is never worse than a Laplace or a
    normal one. The shape is limited to the range from 0.125 to 8. The result is the same on every
    CPU. The training method "gennorm" has a faster fit of its own, by moments.

    x, dtype: as for ``compress``, with one real number per element. The values are rounded to
    float32, and ``x`` is not modified.

    Raises ArgumentError for an empty tensor, complex or packed elements, NaN, infinity, or a value
    that is too large for float32. Thread-safe; other Python threads run meanwhile.
    Source: Chen et al. 2021, DNN gradient lossless compression: can GenNorm be the answer?

    >>> import gradwire, numpy as np
    >>> fit = gradwire.fit_gennorm(np.random.default_rng(1).laplace(0, 0.01, 100_000))
    >>> round(fit.beta, 1), round(fit.alpha, 3), fit.zero_fraction
    (1.0, 0.01, 0.0)
    """
    tensor = raw_tensor(x, dtype)
    element = numpy_dtype(tensor.dtype)
    if element.kind == "c" or element.names:
        raise ArgumentError(
            f"fit_gennorm: the elements of x are {tensor.dtype}; convert them to float32"
        )
    try:
        with np.errstate(all="ignore", over="raise"):
            values = np.require(tensor.data.view(element), np.float32, ["ALIGNED"])
    except FloatingPointError:
        raise ArgumentError("fit_gennorm: x has a value too large for float32; scale it") from None
    fit = _core.fit_gennorm(values)
    return GennormFit(fit.beta, fit.alpha, fit.zero_fraction)
