"""The tensors of a batch that a lossy method leaves lossless."""

from __future__ import annotations

import math
import re
from collections.abc import Callable

_SMALL_ELEMENTS = 1024
_SHORT_VECTOR_ELEMENTS = 65536

# In the last part of a name: compressed-tensors, fp8 checkpoints, GPTQ, AWQ and bitsandbytes.
_SCALES = re.compile(r"(scale|amax|absmax|scb|zero_point|zeros|quant_map)[^./]*$", re.IGNORECASE)
_OPTIMIZER_STATE = re.compile(
    r"(^|[./])("
    r"state\.\d+\.|(\w+_)?(optimizers?|optim|opt_state)(_\w+)?[./]"
    r"|(\w*exp_avg\w*|exp_inf|momentum_buffer|square_avg|acc_delta|grad_avg)$"
    r")",
    re.IGNORECASE,
)


def is_sensitive(name: str) -> bool:
    """Whether a name is that of quantization scales or of optimizer state.

    Their values are tiny beside the weights, and each one matters in relative terms.
    """
    return bool(_SCALES.search(name) or _OPTIMIZER_STATE.search(name))


class Spared:
    """Tells by name and shape whether a tensor stays lossless. exact: replaces the default rule."""

    def __init__(self, exact: Callable[[str], bool] | None, method: str) -> None:
        self.exact = exact
        # With dense_below or dense_vectors, the spec itself says which sizes stay lossless.
        self._by_size = "dense_" not in method

    def __call__(self, name: str, shape: tuple[int, ...]) -> bool:
        if self.exact is not None:
            return bool(self.exact(name))
        is_vector = sum(size > 1 for size in shape) < 2
        most = _SHORT_VECTOR_ELEMENTS if is_vector else _SMALL_ELEMENTS
        return (self._by_size and math.prod(shape) <= most) or is_sensitive(name)
