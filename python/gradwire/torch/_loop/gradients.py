"""What DDP does not tell a hook: which parameters were used, and what ``.grad`` held before."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.utils.hooks import unserializable_hook

from gradwire.torch import _compat
from gradwire.torch._loop.passes import Extremes


class Carried(NamedTuple):
    """The mean of earlier micro-batches, onto which this backward pass accumulates."""

    values: torch.Tensor  #: flat, where the state is, in the bucket's order
    extremes: Extremes


class GradientWatch:
    """Hooks on a model's parameters, which it does not keep alive."""

    def __init__(
        self, parameters: Mapping[str, Any], look: Callable[[], Mapping[str, Extremes]] = dict
    ) -> None:
        """look: called as a backward pass begins; it returns the means that are still there."""
        self.used: set[str] = set()  #: on this rank, since the last exchange
        self.carried: dict[str, Carried] = {}
        self.copies_to_host = True
        self.skippable: set[str] = set()  #: DDP reduces these, but not in every pass.
        self._look, self._triggers, self._is_first = look, set[str](), True
        self._looked_at: str | None = None  # Its hook has looked in the running backward pass.
        floats = {n: p for n, p in parameters.items() if p.is_floating_point() or p.requires_grad}
        self._parameters = {n: weakref.ref(p) for n, p in floats.items() if not p.is_inference()}
        self._handles = []
        for name in self._parameters:  # A frozen parameter may be trained later.
            is_trained, hook = floats[name].requires_grad, partial(self._note, name)
            floats[name].requires_grad = True
            self._handles.append(floats[name].register_hook(unserializable_hook(hook)))
            floats[name].requires_grad = is_trained

    def idle(self, names: Iterable[str]) -> list[str]:
        return [name for name in names if name not in self.used and name in self._parameters]

    def end_pass(self, reduced: Iterable[str]) -> None:
        # Parameters that DDP ignores may yet get their gradients from the pass that is ending.
        triggers = set(reduced)
        triggers |= self.skippable if triggers else set()
        self.used, self.carried, self._triggers, self._is_first = set(), {}, triggers, True
        self._looked_at = None

    def close(self) -> None:
        for handle in self._handles:
            handle.remove()

    def _note(self, name: str, gradient: Any) -> None:
        """Runs before ``gradient`` is added to ``.grad``."""
        # A pass that raises does not report its end, so a repeated hook also tells of a new pass.
        if name in self._triggers and self._looked_at in (None, name):
            self._looked_at = name
            self._find_carried()
        if gradient is not None or self._grad(name) is not None:  # DDP's definition
            self.used.add(name)

    def _find_carried(self) -> None:
        """Look at ``.grad`` before a backward pass changes any of it.

        Passes under ``no_sync`` or of ``autograd.grad`` may precede the exchange, and the loop may
        clear gradients between them. So each pass looks again while a mean is left.
        """
        found = {n: e for n, e in self._look().items() if self._is_first or n in self.carried}
        self.carried = {n: self.carried.get(n) or self._copy(n, e) for n, e in found.items()}
        for copied in {(g := self._grad(n)).device: g for n in found}.values():
            if self.copies_to_host:
                _compat.await_device(copied)
        self._is_first = False
        if not self.carried:
            self._triggers = set()
        elif _compat.backward_pass_id() is not None:
            _compat.after_outermost_backward(self._end_backward)

    def _end_backward(self) -> None:
        self._looked_at = None

    def _grad(self, name: str) -> Any:
        return getattr(self._parameters[name](), "grad", None)

    def _copy(self, name: str, extremes: Extremes) -> Carried:
        gradient = self._grad(name).detach()
        device = "cpu" if self.copies_to_host else gradient.device
        # This keeps DDP's strides.
        copy = gradient.to(device, copy=True, non_blocking=_compat.has_streams(gradient))
        return Carried(copy.as_strided([copy.numel()], [1]), extremes)
