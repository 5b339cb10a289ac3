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

from gradwire.torch._lossy.readback import Readback

_STEPS = 8  # of which the median is the usual value
_SPIKE = 3.0  # times the usual norm; far above the noise between batches
_FIXED_POINT = 2**60


class Clipping:
    def __init__(self) -> None:
        self.is_spike = False  #: in the last pass; the same on all ranks
        self._delivered: dict[str, float] = {}  # since the parameter's last optimizer step
        self._norms: deque[float] = deque(maxlen=_STEPS)
        self._ratios: dict[str, deque[float]] = {}  # by an optimizer's first parameter
        self._factors: dict[str, float] = {}
        #: Where a rank applies only shards of the means, their norms are those to compare with.
        self.shards: Readback[str] | None = None

    def begin_pass(self, accumulating: Container[str]) -> None:
        self._delivered = {n: norm for n, norm in self._delivered.items() if n in accumulating}

    def note_means(self, norms: Mapping[str, float]) -> None:
        for name, norm in norms.items():
            self._delivered[name] = self._delivered.get(name, 0.0) + norm

    def sees_spike(self) -> bool:
        return bool(self._norms) and self._total() > _SPIKE * statistics.median(self._norms)

    def end_pass(self) -> None:
        if 0 < (total := self._total()) < math.inf:
            self._norms.append(total)

    def note_step(self, applied: Mapping[str, float]) -> None:
        """applied: the norms of the gradients that an optimizer was given."""
        delivered = {n: self._delivered.pop(n) for n in applied if n in self._delivered}
        if self.shards is not None:
            delivered = {
                name: norm for name, norm in self.shards.numbers().items() if name in applied
            }
        names = [name for name in applied if name in delivered]
        # A gradient that was zeroed says nothing about clipping. A shard of zeros has no ratio, and
        # leaves the decision to the other ranks.
        if not 0 < (before := math.hypot(*(delivered[n] for n in names if applied[n]))) < math.inf:
            return
        ratio = math.hypot(*(applied[name] for name in names)) / before
        ratios = self._ratios.setdefault(names[0], deque(maxlen=_STEPS))
        known = [r for r in ratios if not math.isnan(r)] if self.is_spike else []
        if known and (usual := statistics.median(known)) > 0:
            factor = ratio / usual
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
        ratios = {name: list(ratios) for name, ratios in self._ratios.items()}
        return [self.is_spike, list(self._norms), ratios, self._factors]

    def load(self, saved: list[Any]) -> None:
        self.is_spike, norms, ratios, self._factors = saved
        self._norms = deque(norms, _STEPS)
        self._ratios = {name: deque(own, _STEPS) for name, own in ratios.items()}

    def _total(self) -> float:
        return math.hypot(*self._delivered.values())
