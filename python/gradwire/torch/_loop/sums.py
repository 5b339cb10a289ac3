"""Tells whether an optimizer's step includes the means that the loop has cleared from ``.grad``.

A loop that sums its gradients elsewhere hands them back before the step. Others add penalties or
noise, so growth alone proves nothing. A sample of the applied gradient is therefore fitted by least
squares as ``a * last + b * cleared``, where ``last`` is what the last pass has left in ``.grad``.
Each tensor has its own ``a``, since loops may clip tensors separately.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from enum import IntEnum
from typing import Any

import numpy as np
import torch

from gradwire.torch import _compat
from gradwire.torch._lossy.readback import Readback

_SAMPLE = 2**18  # About so many elements of a model are compared.
_LEAST_SAMPLE = 1024  # A parameter contributes at least so many, if it has them.
_LEAST_WEIGHT = 0.05  # Cleared means count if b is at least this share of a.
_STANDARD_ERRORS = 5  # Noise does not move b so far.
_PARALLEL = 1e-4  # Rounding to bfloat16 changes less than this share of a squared norm.


class Inclusion(IntEnum):
    """Where ranks or optimizers differ, the largest value holds."""

    UNKNOWN = 0
    EXCLUDED = 1
    INCLUDED = 2


class Sums:
    """Samples travel to the host in the background, and are read only after a cleared gradient."""

    def __init__(self, parameter_count: int) -> None:
        self._length = max(_SAMPLE // max(parameter_count, 1), _LEAST_SAMPLE)
        self._last: Readback[str] = Readback({})
        self._gone: set[str] = set()  # Their samples in ``_last`` have been added to ``_cleared``.
        self._cleared: dict[str, np.ndarray] = {}
        self._steps: list[Readback[str]] = []

    def note_pass(self, parameters: Mapping[str, Any]) -> None:
        """Call it once the means are in ``.grad``."""
        self._last, self._gone = self._sample(parameters), set()

    def note_cleared(self, names: set[str]) -> None:
        last = _arrays(self._last) if names else {}
        for name in (names & last.keys()) - self._gone:
            self._cleared[name] = last[name] + self._cleared.get(name, 0)
        self._gone |= names

    def note_step(self, parameters: Mapping[str, Any]) -> None:
        """Take those of an optimizer's parameters whose gradients have been cleared."""
        if known := {name: p for name, p in parameters.items() if name in self._cleared}:
            self._steps.append(self._sample(known))

    def forget(self, name: str) -> None:
        self._cleared.pop(name, None)

    def read_steps(self) -> Inclusion:
        """Judge the steps since the last call. Call it before the next ``note_pass``."""
        steps, self._steps = self._steps, []
        last = (
            {n: a for n, a in _arrays(self._last).items() if n not in self._gone} if steps else {}
        )
        found = Inclusion.UNKNOWN
        for step in steps:
            tensors = [
                np.array(
                    [applied, last.get(name, np.zeros_like(applied)), self._cleared[name]], float
                )
                for name, applied in _arrays(step).items()
                if name in self._cleared and applied.any()
            ]
            found = max(found, _judge([rows for rows in tensors if np.isfinite(rows).all()]))
        return found

    def _sample(self, parameters: Mapping[str, Any]) -> Readback[str]:
        return Readback({n: self._view(p) for n, p in parameters.items() if p.grad is not None})

    def _view(self, parameter: Any) -> torch.Tensor:
        """An odd stride visits all columns of a matrix whose width is a power of two."""
        values: torch.Tensor = _compat.values_of(parameter.grad)
        if not parameter.is_contiguous():  # The parameter's own order of elements saves a copy.
            values = values.permute(sorted(range(values.dim()), key=parameter.stride, reverse=True))
        return values.reshape(-1)[:: max(values.numel() // self._length - 1, 0) | 1]


def _arrays(samples: Readback[str]) -> dict[str, np.ndarray]:
    return {name: sample.float().numpy() for name, sample in samples.tensors().items()}


def _judge(tensors: Collection[np.ndarray]) -> Inclusion:
    """tensors: the rows of each are the applied gradient, the last mean and the cleared ones."""
    products = [np.einsum("ik,jk->ij", rows, rows) for rows in tensors]
    total = sum(products, np.zeros((3, 3)))
    if not total[2, 2]:
        return Inclusion.UNKNOWN
    if not any(_has_grown(applied, last) for applied, last, _ in tensors):
        return Inclusion.EXCLUDED
    # These are the inner products of the parts that are orthogonal to the last mean.
    rest = total - sum(np.outer(one[1], one[1]) / one[1, 1] for one in products if one[1, 1])
    if rest[2, 2] < _PARALLEL * total[2, 2]:  # Only the size of the addition can tell.
        is_added = total[0, 2] - total[1, 2] > total[2, 2] / 2
        return Inclusion.INCLUDED if is_added else Inclusion.EXCLUDED
    b = rest[0, 2] / rest[2, 2]
    a = abs(total[0, 1] - b * total[1, 2]) / total[1, 1] if total[1, 1] else 1.0
    if (freedom := sum(rows.shape[1] - 1 for rows in tensors) - 1) < 1:
        return Inclusion.UNKNOWN
    variance = max(rest[0, 0] - b * rest[0, 2], 0.0) / freedom
    margin = _STANDARD_ERRORS * math.sqrt(variance / rest[2, 2])
    if b - margin > _LEAST_WEIGHT * a:
        return Inclusion.INCLUDED
    return Inclusion.EXCLUDED if b + margin < a else Inclusion.UNKNOWN


def _has_grown(applied: np.ndarray, last: np.ndarray) -> bool:
    """Clipping, masking and unscaling leave each element between zero and its earlier value."""
    return bool(((applied > np.maximum(last, 0)) | (applied < np.minimum(last, 0))).any())
