"""Keeps a gradient spike that the loop has clipped from coming back out of the residual.

A steady factor between the mean that was delivered and the gradient that was applied needs no
correction, since it scales residuals too when they are sent. So the norms of both are followed, and
a spike is clipped if the loop has scaled it down more than some step before it. The loop sees only
the part that was sent, so its factor, the *cut*, is too mild for the rest; see ``Clipping.factor``.
Clipping that removes much of every mean is reported by ``outcome.py``.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any

from gradwire.torch._loop.spikes import SPIKE, STEPS
from gradwire.torch._lossy.readback import Norms

_ROUNDING = 0.95  # Rounding alone does not change a ratio of norms by this factor.
_FIXED_POINT = 2**60


class Clipping:
    def __init__(self, note_ratio: Callable[[float, Sequence[float], bool], None]) -> None:
        """note_ratio: is called for each step; see ``OutcomeCheck.note_ratio``."""
        self._note_ratio = note_ratio
        self.is_spike = False  #: in the last step; the same on all ranks
        #: Their ``.grad`` is not the last mean, but a shard of it or the sum of several.
        self.inexact: set[str] = set()
        #: The norms of those gradients, before the loop could change them.
        self.measured: Norms | None = None
        self._delivered: dict[str, float] = {}  # since the parameter's last optimizer step
        self._accumulates = False
        self._norms: deque[float] = deque(maxlen=STEPS)  # of what recent steps have delivered
        self._ratios: dict[str, deque[float]] = {}  # by an optimizer's first parameter
        self._cuts: dict[str, float] = {}
        self._growth = 1.0  # of this step's incoming gradient over the usual one
        self._visible = 1.0  # the part of that growth which the loop could see

    def begin_pass(self, accumulating: Container[str]) -> None:
        self._delivered = {n: norm for n, norm in self._delivered.items() if n in accumulating}
        self._accumulates = any(self._delivered.values())
        self.measured = None

    def note_means(self, norms: Mapping[str, float]) -> None:
        for name, norm in norms.items():
            self._delivered[name] = self._delivered.get(name, 0.0) + norm

    def sees_spike(self) -> bool:
        return bool(self._norms) and self._total() > SPIKE * statistics.median(self._norms)

    def end_pass(self, incoming: float, usual_incoming: float) -> None:
        """Take the norms of ``Spikes``."""
        total = self._total()
        if 0 < total < math.inf:
            if self._accumulates and self._norms:
                self._norms.pop()
            self._norms.append(total)
        usual = max(statistics.median_low(self._norms or [0.0]), usual_incoming)
        self._growth = incoming / usual_incoming if usual_incoming else 1.0
        self._visible = total / usual if usual else 1.0

    def note_step(self, applied: Mapping[str, float], *, sums_elsewhere: bool) -> dict[str, float]:
        """Return the cuts after a spike, as far as this rank can tell; 1 if the loop has made none.

        applied: the norms of the gradients that an optimizer was given.
        """
        delivered = {n: self._delivered.pop(n) for n in applied if n in self._delivered}
        whole = math.hypot(*delivered.values())  # This rank may have measured only its shard.
        measured = {} if self.measured is None else self.measured.numbers()
        delivered |= {name: norm for name, norm in measured.items() if name in applied}
        known = [name for name in applied if name in delivered]
        # A gradient that was zeroed says nothing about clipping. A shard of zeros has no ratio, and
        # leaves the decision to the other ranks.
        names = [name for name in known if applied[name]]
        if not 0 < (before := math.hypot(*(delivered[name] for name in names))) < math.inf:
            return {}
        ratio = math.hypot(*(applied[name] for name in names)) / before
        if not math.isfinite(ratio):
            return {}
        ratios = self._ratios.setdefault(known[0], deque(maxlen=STEPS))
        is_exact = not sums_elsewhere and self.inexact.intersection(names) <= measured.keys()
        cuts = {}
        if self.is_spike and ratios:
            cuts = dict.fromkeys(known, _cut(ratio, ratios, is_exact=is_exact))
        self._cuts |= cuts
        ratios.append(ratio)
        self._note_ratio(ratio, (before, whole), is_exact)
        return {name: cuts[name] for name in names if name in cuts}

    def factor(self, cut: float) -> float:
        """Return by what to scale the spike in this rank's residual.

        It then counts as many usual gradients as the optimizer was given, and at least as one.
        """
        return cut if cut == 1 else min(cut, max(1.0, cut * self._visible) / self._growth)

    def take_cuts(
        self, names: list[str], maximum: Callable[[list[int]], list[int]]
    ) -> dict[str, float]:
        """Return the cuts on which all ranks agree. It is a collective after a spike."""
        cuts = self._cuts
        self._cuts = {}
        if not self.is_spike:
            return {}
        joined = maximum([int(cuts.get(name, -1) * _FIXED_POINT) for name in names])
        pairs = zip(names, joined, strict=True)
        return {name: fixed / _FIXED_POINT for name, fixed in pairs if 0 <= fixed < _FIXED_POINT}

    def save(self) -> list[Any]:
        ratios = {name: list(ratios) for name, ratios in self._ratios.items()}
        return [self.is_spike, list(self._norms), ratios, self._cuts]

    def load(self, saved: list[Any]) -> None:
        self.is_spike, norms, ratios, self._cuts = saved
        self._norms = deque(norms, STEPS)
        self._ratios = {n: deque(filter(math.isfinite, own), STEPS) for n, own in ratios.items()}

    def _total(self) -> float:
        return math.hypot(*self._delivered.values())


def _cut(ratio: float, earlier: deque[float], *, is_exact: bool) -> float:
    """A ratio that is not exact varies between steps, so only a large change tells of clipping."""
    usual = statistics.median(earlier)
    limit = _ROUNDING * max(earlier) if is_exact else usual / SPIKE
    return min(ratio / usual, _ROUNDING) if ratio < limit and usual else 1.0
