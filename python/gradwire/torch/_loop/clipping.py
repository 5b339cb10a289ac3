"""Keeps a gradient spike that the loop has clipped from coming back out of the residual.

A steady factor between the mean that was delivered and the gradient that was applied does no harm,
since it scales residuals too when they are sent. So the norms of both are followed, and the
error-feedback state shrinks only where a spike was cut more than the steps before it.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Callable, Container, Mapping
from typing import Any

import torch

from gradwire.torch._loop.masters import values_of

_STEPS = 8  # of which the median is the usual value
_SPIKE = 3.0  # times the usual norm; far above the noise between batches
_FIXED_POINT = 2**60


class Clipping:
    def __init__(self) -> None:
        self.is_spike = False  #: in the last pass; the same on all ranks
        self._delivered: dict[str, float] = {}  # since the parameter's last optimizer step
        self._norms: deque[float] = deque(maxlen=_STEPS)
        # By an optimizer's first parameter. They stay on the device until there is a spike.
        self._ratios: dict[str, deque[torch.Tensor | float]] = {}
        self._factors: dict[str, float] = {}
        self._shard_norms: dict[str, torch.Tensor] = {}

    def note_means(self, norms: Mapping[str, float], accumulating: Container[str]) -> None:
        for name, norm in norms.items():
            earlier = self._delivered.get(name, 0.0) if name in accumulating else 0.0
            self._delivered[name] = earlier + norm

    def note_shards(self, gradients: Mapping[str, torch.Tensor], loss_scale: float) -> None:
        """Where a rank applies only a shard of the means, its norm is the one to compare with."""
        self._shard_norms |= {n: _norm(values_of(g)) / loss_scale for n, g in gradients.items()}

    def sees_spike(self) -> bool:
        return bool(self._norms) and self._total() > _SPIKE * statistics.median(self._norms)

    def end_pass(self) -> None:
        if 0 < (total := self._total()) < math.inf:
            self._norms.append(total)

    def note_step(self, gradients: Mapping[str, torch.Tensor]) -> None:
        """gradients: as an optimizer has just applied them."""
        names = [name for name in gradients if name in self._delivered]
        delivered = math.hypot(*(self._delivered.pop(name) for name in names))
        before: torch.Tensor | float = delivered
        if sharded := [name for name in gradients if name in self._shard_norms]:
            names, before = sharded, _combined([self._shard_norms.pop(name) for name in sharded])
        elif not 0 < delivered < math.inf:
            return
        ratio = _combined([_norm(values_of(gradients[name])) for name in names]) / before
        ratios = self._ratios.setdefault(names[0], deque(maxlen=_STEPS))
        # A shard of zeros has no ratio, and leaves the decision to the other ranks.
        is_judged = self.is_spike and not (sharded and ratio.isnan())
        known = [r for r in map(float, ratios) if not math.isnan(r)] if is_judged else []
        if known and (usual := statistics.median(known)) > 0:
            factor = float(ratio) / usual
            self._factors |= dict.fromkeys(names, factor if factor < 1 / _SPIKE else 1.0)
        ratios.append(ratio)

    def take_factors(
        self, names: list[str], maximum: Callable[[list[int]], list[int]]
    ) -> dict[str, float]:
        """By how much each parameter's state is to shrink. A collective after a spike."""
        factors, self._factors = self._factors, {}
        if not self.is_spike:
            return {}
        joined = maximum([int(factors.get(name, -1) * _FIXED_POINT) for name in names])
        pairs = zip(names, joined, strict=True)
        return {name: fixed / _FIXED_POINT for name, fixed in pairs if 0 <= fixed < _FIXED_POINT}

    def save(self) -> list[Any]:
        ratios = {name: list(map(float, ratios)) for name, ratios in self._ratios.items()}
        return [self.is_spike, list(self._norms), ratios, self._factors]

    def load(self, saved: list[Any]) -> None:
        self.is_spike, norms, ratios, self._factors = saved
        self._norms = deque(norms, _STEPS)
        self._ratios = {name: deque(own, _STEPS) for name, own in ratios.items()}

    def _total(self) -> float:
        return math.hypot(*self._delivered.values())


def _combined(norms: list[torch.Tensor]) -> torch.Tensor:
    return _norm(torch.stack([norm.to(norms[0].device) for norm in norms]))


def _norm(values: torch.Tensor) -> torch.Tensor:
    """bfloat16 has the range of float32 and is summed in it; asking for that would copy it."""
    dtype = torch.promote_types(values.dtype, torch.float32)
    asked = None if values.dtype == torch.bfloat16 else dtype
    norm: torch.Tensor = torch.linalg.vector_norm(values, dtype=asked).to(dtype)
    return norm
