"""The tensors of a batch that a lossy method leaves lossless."""

from __future__ import annotations

import math
from collections.abc import Callable

from gradwire._core import is_scale_or_optimizer_state

_SMALL_ELEMENTS = 1024
_SHORT_VECTOR_ELEMENTS = 65536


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
        return (self._by_size and math.prod(shape) <= most) or is_scale_or_optimizer_state(name)
