"""Finds edits of ``.grad`` that would act otherwise on the mean, from the calls that made them.

Under DDP a loop edits the mean, and under ``ShardedOptimizer`` this rank's own gradient. The two
agree if the gradient is a weighted sum of backward passes, with the same weights on all ranks.
"""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
import torch

from gradwire.torch import _compat
from gradwire.torch._comm import finalizers
from gradwire.torch._frontends.zero import assignments
from gradwire.torch._frontends.zero.terms import CLEARED, EDITED, Terms
from gradwire.torch._frontends.zero.trace import Tracer, extend, is_traced, terms_of
from gradwire.torch._loop.sums import listeners
from gradwire.torch._lossy.readback import Readback

_MOST = 2**63 - 1
#: A weight is sent as its bits and their negation, whose maxima cancel if all ranks agree.
_ANY, _NONE = (-_MOST, -_MOST), (_MOST, _MOST)
_PASS = Terms()


class EditWatch:
    def __init__(self, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        self._parameters: list[Any] = []
        self._tracer = Tracer()
        # These are by the number of the parameter.
        self._produced: dict[int, weakref.ref[torch.Tensor]] = {}  # by a pass, as its .grad
        self._computed: dict[int, weakref.ref[torch.Tensor]] = {}  # in the running pass
        self._before: dict[int, Terms] = {}  # the running pass
        self._accumulated: set[int] = set()
        self._weights: list[list[tuple[int, int]]] = []
        self._pass: int | None = None  # whose end is awaited
        self._unhook: list[Callable[[], object]] = []
        listeners.add(self)

    def add(self, parameter: Any) -> None:
        k, reference, tracer = len(self._parameters), weakref.ref(self), self._tracer
        self._parameters.append(parameter)

        def computed(gradient: Any) -> None:
            if (watch := reference()) is not None and gradient is not None:
                watch._note_computed(k, gradient)

        def accumulated(_: Any) -> None:
            if (watch := reference()) is not None:
                watch._note_accumulated(k)

        def assigned(gradient: torch.Tensor) -> None:
            if not is_traced(gradient):
                tracer.begin(gradient, _PASS)

        if self._is_enabled and parameter.numel() and not parameter.is_inference():
            is_trained, parameter.requires_grad = parameter.requires_grad, True  # it may thaw
            first = parameter.register_hook(computed)
            second = parameter.register_post_accumulate_grad_hook(accumulated)
            _compat.run_hook_first(second)
            parameter.requires_grad = is_trained
            third = assignments.watch(parameter, assigned)
            undo = (first.remove, second.remove, third)
            self._unhook += [finalizers.register(self, one) for one in undo]

    def close(self) -> None:
        for unhook in self._unhook:
            unhook()
        self.end_step()

    def note_zero_grad(self) -> None:
        """The loop may now assign gradients, such as its own sums of the earlier ones."""
        self._produced, self._accumulated = {}, set()  # A pass may have failed halfway.

    @_compat.outside_compiler
    def end_step(self) -> None:
        self.note_zero_grad()
        self._tracer.end()

    def accept(self, parameters: Iterable[Any]) -> None:
        """Take their gradients as they are now."""
        ids = set(map(id, parameters if self._is_enabled else ()))
        for parameter in self._parameters:
            if id(parameter) in ids and parameter.numel() and parameter.grad is not None:
                self._tracer.begin(parameter.grad, _PASS)

    @_compat.outside_compiler
    def numbers(self) -> list[int]:
        """Return two numbers, whose maximum over all ranks ``conflicts`` needs."""
        terms = [self._terms(k) or self._unseen(k) for k in range(len(self._parameters))]
        flags = {k: one.is_edited for k, one in enumerate(terms) if torch.is_tensor(one.is_edited)}
        arrived = Readback(flags).numbers()
        self._weights = [
            [_NONE] if arrived.get(k, one.is_edited) else [_pair(w) for w in one.weights]
            for k, one in enumerate(terms)
        ]
        pairs = [_ANY, *(pair for pairs in self._weights for pair in pairs)]
        return [max(column) for column in zip(*pairs, strict=True)]

    def conflicts(
        self, joined: Sequence[int], maximum: Callable[[list[int]], list[int]]
    ) -> list[int]:
        """Return the parameters with an edit, or with weights that differ; alike on all ranks.

        maximum: over all ranks. It is called only if there is more than one weight in all.
        A rank is compared only in its latest passes, since it may have made fewer than others.
        """
        if joined[0] <= -joined[1]:
            return []
        (width,) = maximum([max(map(len, self._weights))])
        own = [x for row in self._weights for p in row + [_ANY] * (width - len(row)) for x in p]
        pairs = np.reshape(maximum(own), (-1, width, 2))
        return [int(k) for k in np.flatnonzero((pairs[..., 0] > -pairs[..., 1]).any(1))]

    def _terms(self, k: int) -> Terms | None:
        """Returns None for a gradient that has come from elsewhere, unseen."""
        parameter = self._parameters[k]
        if not self._is_enabled or not parameter.numel() or (gradient := parameter.grad) is None:
            return CLEARED
        terms = terms_of(gradient)
        if k not in self._produced:
            return terms and terms._replace(is_mixed=False)
        if terms is None:  # It has been replaced, unless another optimizer has ended its trace.
            return _PASS if self._produced[k]() is gradient else EDITED
        return EDITED if terms.is_mixed else terms

    def _unseen(self, k: int) -> Terms:
        """Nothing tells which writes it has had, so it must have had none, or hold only zeros."""
        gradient = self._parameters[k].grad
        is_written = _compat.version_counter(gradient) > 0
        return Terms((), is_edited=is_written and gradient.to_dense().any())

    @_compat.outside_compiler
    def _note_computed(self, k: int, gradient: torch.Tensor) -> None:
        """``autograd.grad`` calls this hook too, but accumulates nothing."""
        assignments.release(self._parameters[k])
        if self._parameters[k].grad is None:
            self._produced.pop(k, None)
        if k not in self._accumulated:
            self._before[k] = self._terms(k) or CLEARED
        self._computed[k] = weakref.ref(gradient)
        self._await_end_of_pass()

    @_compat.outside_compiler
    def _note_accumulated(self, k: int) -> None:
        """The script's hooks follow, and may add the gradient to sums of their own."""
        self._accumulated.add(k)
        if (gradient := self._parameters[k].grad) is not None:
            self._tracer.open(gradient, self._before.get(k, CLEARED).plus(_PASS))
        self._await_end_of_pass()

    def _await_end_of_pass(self) -> None:
        if (number := _compat.backward_pass_id()) is None:
            self._end_pass()
        elif number != self._pass:  # The script's own hooks come first, as under DDP.
            self._pass = number
            _compat.after_outermost_backward(self._end_pass)

    @_compat.outside_compiler
    def _end_pass(self) -> None:
        for k, reference in self._computed.items():
            gradient = reference()
            if k not in self._accumulated and gradient is not None and not gradient.requires_grad:
                self._tracer.begin(gradient, _PASS)
        for k, parameter in enumerate(self._parameters if self._accumulated else ()):
            if (gradient := parameter.grad) is None:
                continue
            if k in self._accumulated:
                self._produced[k] = weakref.ref(gradient)
                self._tracer.begin(gradient, self._before.get(k, CLEARED).plus(_PASS))
            else:  # The pass may have reached it on other ranks.
                extend(gradient, _PASS)
        self._accumulated, self._computed, self._before = set(), {}, {}


def _pair(weight: float) -> tuple[int, int]:
    if not math.isfinite(weight):  # An overflow reaches all ranks anyway.
        return _ANY
    bits = int(np.float64(weight + 0.0).view(np.int64))
    return bits, -bits
