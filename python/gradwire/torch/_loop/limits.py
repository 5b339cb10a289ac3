"""Tells a loop that clips its gradients from one that divides them, as by a count of tokens."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

_CLIPPED = 0.9  # A clipped step keeps less than this share of its norm.
_ROUNDING = 0.01  # The norm of an unchanged gradient differs by less than this share.
_STEPS = 5  # So many norms are not equal by chance.
_EQUAL = 0.999


class LimitDetector:
    """A limit leaves small gradients unchanged, and gives all others the same norm."""

    def __init__(self) -> None:
        self._has_unchanged = False
        self._recent: deque[list[float]] = deque(maxlen=_STEPS)

    def is_clipped(self, ratio: float, norms: Sequence[float], is_exact: bool) -> bool:
        """Take the share of its norm that a step's gradient has kept.

        norms: of the delivered gradient, in each of the ways that the loop may have measured it.
        is_exact: the ratio is 1 if the loop edits nothing, unlike that of a sum of several means.
        """
        self._has_unchanged |= is_exact and abs(ratio - 1) < _ROUNDING
        if is_exact and self._has_unchanged:
            return ratio < _CLIPPED
        self._recent.append([ratio, *(ratio * norm for norm in norms)])
        ratios, *applied = zip(*self._recent, strict=True)
        varies = len(ratios) == _STEPS and min(ratios) < _CLIPPED * max(ratios)
        return varies and any(min(each) > _EQUAL * max(each) for each in applied)
