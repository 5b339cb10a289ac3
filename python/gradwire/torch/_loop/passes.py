"""Decides which backward passes count, so that error feedback loses and invents no gradient.

A pass counts unless its optimizer is seen to step without it. If a loop clears a gradient while the
weights stay unchanged, that step is still to come. The pass is then set aside, and it returns if
the optimizer gets more than the later passes have left in ``.grad``. Such a loop sums its gradients
elsewhere, so its passes are no longer set aside.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping
from enum import IntEnum
from typing import Any

import torch

from gradwire.torch import _compat
from gradwire.torch._loop.clipping import Clipping
from gradwire.torch._lossy.backup import Backup
from gradwire.torch._lossy.means import LossyMeans
from gradwire.torch._lossy.readback import Readback, norms_of

Maximum = Callable[[list[int]], list[int]]
Extremes = tuple[float, float]
Names = list[str]
_SAMPLE = 2**16  # elements of a gradient that are compared
_WEIGHTS, _LEAST_WEIGHTS = 2**18, 1024  # elements that are compared of a model, and of a parameter
_ADDED = ""  # No parameter has this name.
_PATIENCE = 10  # passes that are taken back before a warning


class Use(IntEnum):
    """What has become of a mean. Where ranks or shards differ, the largest value holds."""

    UNKNOWN = 0
    CANCELLED = 1  # The optimizer has stepped with None or zeros.
    CLEARED = 2  # It has not stepped, and the gradient is gone.
    MOVED = 3  # The gradient is gone, and something else has changed the weights.
    APPLIED = 4
    CARRIED = 5  # The next pass accumulates onto it.
    OVERFLOWED = 6  # The same, and it is not finite.

    def counts_cleared(self, has_added: bool) -> bool:
        """Tell whether the step may have included passes that were set aside."""
        return self is Use.MOVED or (self is Use.APPLIED and has_added)


class Passes:
    """The ``look`` methods run on the loop's thread, and the others on the communication thread."""

    def __init__(self, means: LossyMeans) -> None:
        self._means, self.backup, self.clipping = means, Backup(means), Clipping()
        self.pending: set[str] = set()  #: Their means have reached no optimizer yet.
        self.held: set[str] = set()  #: These belong to an optimizer whose steps are seen.
        self.void: set[str] = set()  #: Their pending passes have left nothing in the state.
        self.nonzero: set[str] = set()  #: Their pending means are not all zero.
        self.sums_elsewhere = False
        self._uses: dict[str, Use] = {}
        self._weights: Readback[str] | None = None  # samples from the time of the last pass
        self._length = 0  # of each of those
        self._passed_over: set[str] = set()  # by an optimizer, for lack of a gradient
        self._stepping: set[str] = set()
        #: Parameters that were cleared before their step, with a sample of the last pass's result.
        self._cleared: dict[str, torch.Tensor | None] = {}
        self._steps: list[Readback[str]] = []
        self._has_added = False
        self._streaks: Counter[str] = Counter()

    def look_before_pass(self, parameters: Mapping[str, Any]) -> dict[str, Extremes]:
        """Return the gradients that the pass accumulates onto."""
        uses, carried = self._look(parameters)
        self._uses |= uses
        return carried

    def look_at_weights(self, parameters: Mapping[str, Any]) -> None:
        """PyTorch's version counters miss fused and sharded steps, so values are compared."""
        if self._means.has_state:
            trained = {name: p for name, p in parameters.items() if p.requires_grad}
            self._length = max(_WEIGHTS // max(len(trained), 1), _LEAST_WEIGHTS)
            self._weights = _weights_of(trained, self._length)

    def _look(self, parameters: Mapping[str, Any]) -> tuple[dict[str, Use], dict[str, Extremes]]:
        uses, carried, gone = {}, {}, {}
        for name in self.pending & parameters.keys():
            low = high = 0.0
            if (gradient := parameters[name].grad) is not None:
                values = _compat.values_of(gradient)
                low, high = map(float, torch.aminmax(values)) if values.numel() else (0.0, 0.0)
            if low or high:
                carried[name] = low, high
                uses[name] = Use.CARRIED if math.isfinite(high - low) else Use.OVERFLOWED
            elif gradient is not None and name not in self.nonzero and name not in self.void:
                uses[name] = Use.CARRIED  # The mean was zero, so clearing it would not show.
            else:
                gone[name] = parameters[name]
                uses[name] = Use.CANCELLED if name in self._passed_over else Use.CLEARED
        if gone and self._weights is not None:
            before, now = self._weights.tensors(), _weights_of(gone, self._length).tensors()
            moved = {n for n in gone if n in before and (before[n] != now[n]).any()}
            # A sparse step may miss most samples, so one speaks for all.
            uses |= dict.fromkeys(gone if moved & self.held else moved, Use.MOVED)
        return uses, carried

    @property
    def has_unseen_optimizer(self) -> bool:
        return self._means.has_state and Use.MOVED in list(self._uses.values())

    def look_after_pass(self, parameters: Mapping[str, Any]) -> None:
        for name in self._cleared.keys() & parameters.keys():
            if (gradient := parameters[name].grad) is not None:
                self._cleared[name] = _sample(gradient).clone()

    def look_before_step(self, parameters: Mapping[str, Any], loss_scale: Any) -> None:
        """loss_scale: by which the optimizer itself will divide the gradients, if any."""
        self.held.update(parameters)
        due = {n: p.grad for n, p in parameters.items() if n in self.pending}
        due = {n: g for n, g in due.items() if n not in self._stepping}  # Optimizers may be nested.
        given = {name: gradient for name, gradient in due.items() if gradient is not None}
        if _compat.backward_pass_id() is None:  # Otherwise their gradients may yet come.
            self._passed_over |= due.keys() - given.keys()
        self._stepping.update(given)
        if not (given and self._means.has_state) or any(map(_compat.is_capturing, given.values())):
            return
        numbers = norms_of(given, loss_scale)
        if added := [_exceeds(g, self._cleared[n]) for n, g in given.items() if n in self._cleared]:
            numbers[_ADDED] = torch.stack([one.to(added[0].device) for one in added]).any()
        self._steps.append(Readback(numbers))

    def look_after_step(self) -> None:
        self.pending.difference_update(self._stepping)
        self._stepping.clear()

    def read_steps(self) -> None:
        steps, self._steps = self._steps, []
        for norms in map(Readback.numbers, steps):
            self._has_added |= bool(norms.pop(_ADDED, False))
            self.clipping.note_step(norms)
            for name, norm in norms.items():
                is_cancelled = norm == 0 and name in self.nonzero
                self._uses[name] = Use.CANCELLED if is_cancelled else Use.APPLIED

    def begin_pass(
        self, parameters: Mapping[str, Any], maximum: Maximum | None, holds_shards: bool
    ) -> dict[str, bool]:
        """Return the parameters that accumulate, and for each whether it has overflowed.

        maximum: a collective, or None if the ranks cannot compare notes. All passes count then.
        """
        self.read_steps()
        uses = {n: self._judged(n, use, maximum is not None) for n, use in self._uses.items()}
        is_open = self._cleared or any(use < Use.APPLIED for use in uses.values())
        has_added = self._has_added or maximum is None
        if maximum is not None and (holds_shards or is_open):
            names = sorted(parameters)
            added, *joined = maximum([has_added, *(uses.get(n, Use.UNKNOWN) for n in names)])
            uses = {name: Use(use) for name, use in zip(names, joined, strict=True) if use}
            has_added = added > 0
        if any(uses.get(name) is Use.APPLIED for name in self._cleared):
            self.sums_elsewhere = has_added
        accumulating, unusual = {}, self.pending.union(self._cleared, self._streaks)
        for name, use in uses.items():
            if use is Use.APPLIED and name not in unusual:
                continue
            if self._takes_back(name, use):
                self._take_back(name, use)
            if use is Use.CLEARED:
                self._cleared[name] = None
            if use >= Use.CARRIED or (use is Use.CLEARED and name not in self.void):
                accumulating[name] = use is Use.OVERFLOWED
            elif use is not Use.CLEARED:
                self._close(name, use, use.counts_cleared(has_added))
        self._uses, self._passed_over, self._stepping, self._has_added = {}, set(), set(), False
        return accumulating

    def settled(self, parameters: Mapping[str, Any], holds_shards: bool) -> tuple[Names, Names]:
        """Return what the next pass will take back and put back, as far as this rank can tell."""
        self.read_steps()
        uses = {name: use for name, use in self._uses.items() if name in parameters}
        uses |= self._look(parameters)[0]
        uses = {name: self._judged(name, use, may_take_back=True) for name, use in uses.items()}
        discarded = [
            name
            for name, use in uses.items()
            if self._takes_back(name, use)
            and ((parameters[name].grad is None and name in self.pending) or not holds_shards)
        ]
        return discarded, [n for n, use in uses.items() if use.counts_cleared(self._has_added)]

    def _judged(self, name: str, use: Use, may_take_back: bool) -> Use:
        is_known = may_take_back and self._means.has_state and name in self.held
        matters = name not in self.void or name in self._cleared
        return use if is_known and matters else max(use, Use.APPLIED)

    def _takes_back(self, name: str, use: Use) -> bool:
        is_gone = use is Use.CANCELLED or (use is Use.CLEARED and not self.sums_elsewhere)
        return is_gone and name not in self.void

    def _take_back(self, name: str, use: Use) -> None:
        self.backup.take_back(name, sets_aside=use is Use.CLEARED)
        self.void.add(name)
        self._streaks[name] += 1
        if self._streaks[name] == _PATIENCE:
            self._means.warn(
                "step after step, the loop clears gradients that no optimizer has applied, so "
                "error feedback takes their passes back. If they do train the model, pass the "
                "optimizer to state.bind() and leave them in .grad. Otherwise, save their bytes "
                "with no_sync() or requires_grad_(False)"
            )

    def _close(self, name: str, use: Use, counts_cleared: bool) -> None:
        if use is not Use.CANCELLED and (counts_cleared or name not in self._cleared):
            self._streaks.pop(name, None)
        self.backup.close(name, puts_back=counts_cleared)
        self._cleared.pop(name, None)
        self.pending.discard(name)


def _weights_of(parameters: Mapping[str, Any], length: int) -> Readback[str]:
    values = {name: _compat.values_of(parameter) for name, parameter in parameters.items()}
    return Readback({n: v.as_strided([min(v.numel(), length)], [1]) for n, v in values.items()})


def _sample(gradient: torch.Tensor) -> torch.Tensor:
    values = torch.atleast_1d(_compat.values_of(gradient))
    rows: torch.Tensor = values[:: values.numel() // _SAMPLE + 1]
    return rows


def _exceeds(gradient: torch.Tensor, earlier: torch.Tensor | None) -> torch.Tensor:
    """Clipping, masking and unscaling leave each element between zero and its earlier value."""
    now = _sample(gradient)
    earlier = torch.zeros_like(now) if earlier is None else earlier.to(now)
    return ((now > earlier.clamp(min=0)) | (now < earlier.clamp(max=0))).any()
