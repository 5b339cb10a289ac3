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
from gradwire.torch._lossy.readback import Readback, by_kind

_SAMPLE = 2**18  # About so many elements of a model are compared.
_LEAST_SAMPLE = 1024  # A parameter contributes at least so many, if it has them.
_LEAST_WEIGHT = 0.05  # Cleared means count if b is at least this share of a.
_STANDARD_ERRORS = 5  # Noise does not move b so far.
_PARALLEL = 1e-4  # Rounding to bfloat16 changes less than this share of a squared norm.
_PARTS = ("applied", "last", "cleared")


class Inclusion(IntEnum):
    """Where ranks or optimizers differ, the largest value holds."""

    UNKNOWN = 0
    EXCLUDED = 1
    INCLUDED = 2


class Sums:
    """The samples stay on their device, unless a step follows a cleared gradient."""

    def __init__(self, parameter_count: int) -> None:
        self._length = max(_SAMPLE // max(parameter_count, 1), _LEAST_SAMPLE)
        self._last: dict[str, torch.Tensor] = {}
        self._cleared: dict[str, torch.Tensor] = {}
        self._steps: list[Readback[tuple[str, str]]] = []

    def note_pass(self, parameters: Mapping[str, Any]) -> None:
        """Call it once the means are in ``.grad``."""
        self._last = self._sample(parameters)

    def note_cleared(self, name: str) -> None:
        if (last := self._last.pop(name, None)) is not None:
            self._cleared[name] = last + self._cleared[name] if name in self._cleared else last

    def note_step(self, parameters: Mapping[str, Any]) -> None:
        """Take those of an optimizer's parameters whose gradients have been cleared."""
        samples = {}
        for name, applied in self._sample(parameters).items():
            if (cleared := self._cleared.get(name)) is not None:
                last = self._last[name] if name in self._last else torch.zeros_like(applied)
                for part, sample in zip(_PARTS, (applied, last, cleared), strict=True):
                    samples[name, part] = sample
        if samples:
            self._steps.append(Readback(samples))

    def forget(self, name: str) -> None:
        self._cleared.pop(name, None)

    def read_steps(self) -> Inclusion:
        """Judge the steps since the last call."""
        steps, self._steps = self._steps, []
        found = Inclusion.UNKNOWN
        for step in steps:
            samples = {key: sample.numpy() for key, sample in step.tensors().items()}
            names = sorted({name for name, _ in samples})
            tensors = [np.array([samples[n, part] for part in _PARTS], np.float64) for n in names]
            found = max(found, _judge([t for t in tensors if t[0].any() and np.isfinite(t).all()]))
        return found

    def _sample(self, parameters: Mapping[str, Any]) -> dict[str, torch.Tensor]:
        views = {n: self._view(p) for n, p in parameters.items() if p.grad is not None}
        samples: dict[str, torch.Tensor] = {}
        for group in by_kind({name: view for name, view in views.items() if view.numel()}):
            parts = torch.cat([*group.values()]).float().split([len(v) for v in group.values()])
            samples.update(zip(group, parts, strict=True))
        return samples

    def _view(self, parameter: Any) -> torch.Tensor:
        """An odd stride visits all columns of a matrix whose width is a power of two."""
        values: torch.Tensor = _compat.values_of(parameter.grad)
        if not parameter.is_contiguous():  # The parameter's own order of elements saves a copy.
            values = values.permute(sorted(range(values.dim()), key=parameter.stride, reverse=True))
        return values.reshape(-1)[:: max(values.numel() // self._length - 1, 0) | 1]


def _judge(tensors: Collection[np.ndarray]) -> Inclusion:
    """tensors: each has a row for each of ``_PARTS``."""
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
