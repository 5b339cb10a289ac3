"""Detects an optimizer that undoes rounds, because it keeps its masters outside its ``state``.

A step that returns to the weights from before a round is only a suspicion, since a large step
towards a site's own optimum does the same. So the next step is a test: one element is displaced
before it and put back after it, and an optimizer that reads its parameters leaves it displaced.
An optimizer that passes is not tested again; it has lost one update of that element.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from gradwire.errors import ArgumentError
from gradwire.torch._compat import values_of
from gradwire.torch._frontends.masters.copies import copies_of, follows_parameters

_SAMPLE = 1024  # about as many elements of the largest parameter are watched
_RETURN = 1 / 8  # a step has undone a change if it leaves less than this share of it
_DISPLACEMENT = 64  # times the round's largest change, so that no ordinary step cancels it


class UndoDetector:
    def __init__(self, optimizer: Any, parameters: Mapping[Any, Any]) -> None:
        self._optimizer, self._parameters = optimizer, parameters
        watched = () if follows_parameters(optimizer) else parameters
        self._key = max(watched, key=lambda key: values_of(parameters[key]).numel(), default=None)
        self._is_undoing = False
        # Samples and changes of them, each kept until the end of the next step.
        self._before_round: Any = None
        self._before_step: Any = None
        self._displacement: Any = None  # zero in all elements but one
        self._displaced: Any = None

    def before_round(self) -> None:
        if self._key is not None and self._before_round is None:
            self._before_round = self._read()

    def before_step(self) -> None:
        is_due = self._before_round is not None or self._displacement is not None
        if is_due and self._before_step is None:
            self._before_step = self._read()
            if self._displacement is not None:
                self._view().copy_(self._before_step + self._displacement)
                self._displaced = self._read()

    def after_step(self) -> None:
        old, start, displaced = self._before_round, self._before_step, self._displaced
        self._before_round = self._before_step = self._displacement = self._displaced = None
        if displaced is not None:
            self._end_test(start, displaced)
        elif start is not None and _has_returned(old, start, self._read()):
            self._plan_test((start - old).abs())

    def check(self) -> None:
        """Raise ArgumentError if the optimizer has failed the test."""
        if self._is_undoing:
            raise ArgumentError(
                f"{type(self._optimizer).__name__} overwrites the parameters from weights of its "
                "own, which undoes every round; use an optimizer that keeps each master weight in "
                "its state, in the parameter's shape, or float32 parameters with autocast"
            )

    def _plan_test(self, change: Any) -> None:
        if len(copies_of(self._optimizer, self._parameters)[self._key]) == 1:  # no known master
            self._displacement = torch.zeros_like(change)
            self._displacement.view(-1)[change.argmax()] = _DISPLACEMENT * change.max()

    def _end_test(self, start: Any, displaced: Any) -> None:
        end, chosen = self._read(), displaced != start
        self._is_undoing = _has_returned(start[chosen], displaced[chosen], end[chosen])
        self._view().copy_(torch.where(chosen, start, end))
        if not torch.equal(end, displaced):  # else the step was skipped
            self._key = None

    def _view(self) -> Any:
        values = torch.atleast_1d(values_of(self._parameters[self._key]))
        count = round(_SAMPLE ** (1 / values.dim()))
        return values[tuple(slice(None, None, max(n // count, 1)) for n in values.shape)]

    def _read(self) -> Any:
        return self._view().cpu().to(torch.float64, copy=True).contiguous()


def _has_returned(old: Any, changed: Any, now: Any) -> bool:
    return bool((now - old).norm() < _RETURN * (changed - old).norm())
