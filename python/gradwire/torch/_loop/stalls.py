"""Keeps a loop that skips large gradients from skipping for ever.

A delivered mean includes the residual, so it can exceed the loop's limit on an ordinary batch.
Taking the pass back restores that residual, and the next mean exceeds the limit again. Only a
smaller residual ends such a stall.

A loop that discards passes on purpose can show the same norms, so they only justify a *trial*: one
step is computed with part of the state withheld. If the loop discards that step too, it is taken
back like any other, and nothing has changed. If the loop applies it, that may be chance, so the
withheld part returns. It is dropped only once trials have ended series of two different lengths.

All inputs are values on which the ranks of an exchange have agreed, so they reach the same
decisions. Under HSDP and tensor parallelism, each shard has its own exchange and its own state.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

#: The first trial follows so many discards of large means.
_PATIENCE = 6
#: This replaces it after a trial has made the loop step.
_SHORT_PATIENCE = 2


class Trial(NamedTuple):
    share: float  #: The step sees this part of the state.
    drops_rest: bool


class _History(NamedTuple):
    """What the loop has done with one parameter's means."""

    applied: float = 0.0  #: The norm of the last mean that the loop has applied.
    habit: float = 0  #: The loop discards up to so many passes before every step.
    ended_at: float = 0  #: The length of the last series that a trial has ended.
    has_limit: float = False  #: Trials have ended series of different lengths.
    # The other fields describe the series of discards since the last step.
    discards: float = 0
    large: float = 0  #: So many of the latest were trials, or exceeded the last applied mean.

    @property
    def patience(self) -> int:
        return _SHORT_PATIENCE if self.ended_at else _PATIENCE

    def trial(self) -> Trial | None:
        """Each further trial of a series waits half as long again, and halves once more."""
        if self.large < self.patience:
            return None
        due, share = self.patience, 0.5
        while self.habit + due < self.discards:
            due, share = due * 3 // 2, share / 2
        if self.habit + due > self.discards:
            return None
        return Trial(share, bool(self.has_limit) or self.ended_at not in (0, self.discards))

    def after_step(self, norm: float) -> _History:
        if (trial := self.trial()) is not None:
            if trial.drops_rest or not self.ended_at:
                return _History(norm, self.habit, self.discards, trial.drops_rest)
            return _History(norm, habit=self.discards)
        habit = max(self.habit, self.discards) if self.discards else 0
        if self.large > self.habit + self.patience:  # The loop has ignored a trial.
            return _History(norm, habit)
        return _History(norm, habit, self.ended_at, self.has_limit)


class Stalls:
    def __init__(self, *, has_residuals: bool = True) -> None:
        """Until the first step, every discarded mean is large, unless there are no residuals."""
        first = _History(0.0 if has_residuals else math.inf)
        self._histories: defaultdict[str, _History] = defaultdict(lambda: first)

    def trial(self, name: str) -> Trial | None:
        """Return the trial of a parameter's current step, if it has one."""
        return self._histories[name].trial() if name in self._histories else None

    def note_applied(self, norms: Mapping[str, float]) -> None:
        """Take the norms of the means that a step has applied, by parameter."""
        for name, norm in norms.items():
            self._histories[name] = self._histories[name].after_step(norm)

    def note_discarded(self, norms: Mapping[str, float]) -> None:
        """Take the norms of an ordinary batch's means."""
        applied = math.hypot(*(self._histories[name].applied for name in norms))
        is_large = math.hypot(*norms.values()) > applied
        for name in norms:
            history = self._histories[name]
            large = history.large + 1 if is_large or history.trial() else 0
            self._histories[name] = history._replace(discards=history.discards + 1, large=large)

    def checksum(self) -> int:
        """Python hashes numbers alike in every process."""
        return sum(map(hash, self._histories.values())) % 2**62

    def save(self) -> dict[str, Sequence[float]]:
        return {name: list(map(float, own)) for name, own in sorted(self._histories.items())}

    @classmethod
    def of(cls, saved: Mapping[str, Sequence[float]]) -> Stalls:
        stalls = cls()
        stalls._histories |= {name: _History(*map(float, own)) for name, own in saved.items()}
        return stalls

    @classmethod
    def of_release_0_9(cls, saved: Mapping[str, Sequence[float]]) -> Stalls:
        """That release halved without trials, so only its observations are taken over."""
        histories = {
            name: _History(applied, discards=discards, large=large)
            for name, (applied, _, _, discards, large, _) in saved.items()
        }
        return cls.of(histories)
