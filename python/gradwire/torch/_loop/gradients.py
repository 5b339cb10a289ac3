"""What DDP does not tell a hook: which parameters were used, and what ``.grad`` held before."""

from __future__ import annotations

import math
import weakref
from collections.abc import Iterable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch.utils.hooks import unserializable_hook

from gradwire.torch._loop.masters import values_of


class Carried(NamedTuple):
    """The mean of earlier micro-batches, onto which this backward pass accumulates."""

    values: Any  #: flat, on the host, in the bucket's order; for DDP only
    extremes: tuple[float, float]

    @property
    def is_finite(self) -> bool:
        return all(map(math.isfinite, self.extremes))


class GradientWatch:
    """Hooks on a model's parameters, which it does not keep alive."""

    def __init__(self, parameters: dict[str, Any]) -> None:
        self.used: set[str] = set()  #: on this rank, since the last exchange
        self.carried: dict[str, Carried] = {}
        self.reduced: set[str] = set()  #: whose mean no optimizer has consumed yet
        self._parameters = {n: weakref.ref(p) for n, p in parameters.items() if p.requires_grad}
        self._triggers: set[str] = set()
        self._handles = [
            parameters[name].register_hook(unserializable_hook(partial(self._note, name)))
            for name in self._parameters
        ]

    def capture(self, parameters: dict[str, Any]) -> None:
        """Note what is accumulated onto, where the exchange gets only the new gradients."""
        for name in self.reduced & parameters.keys():
            if extremes := _extremes(parameters[name].grad):
                self.carried[name] = Carried(None, extremes)

    def is_idle(self, name: str) -> bool:
        return name not in self.used and name in self._parameters

    def end_pass(self, reduced: Iterable[str]) -> None:
        self.used, self.carried = set(), {}
        self.reduced |= set(reduced)
        # Parameters that DDP ignores may yet get their gradients from the pass that is ending.
        self._triggers = set(self.reduced)

    def consume(self, names: Iterable[str]) -> None:
        for name in names:
            self.reduced.discard(name)
            self.carried.pop(name, None)

    def close(self) -> None:
        for handle in self._handles:
            handle.remove()

    def _note(self, name: str, gradient: Any) -> None:
        """Runs before ``gradient`` is added to ``.grad``."""
        if name in self._triggers:
            self._triggers = set()
            for other in self.reduced & self._parameters.keys():
                self._capture(other)
        if gradient is not None or self._grad(name) is not None:  # DDP's definition
            self.used.add(name)

    def _grad(self, name: str) -> Any:
        return getattr(self._parameters[name](), "grad", None)

    def _capture(self, name: str) -> None:
        grad = self._grad(name)
        if extremes := _extremes(grad):
            copy = grad.detach().to("cpu", copy=True)  # keeps the strides, which DDP has set
            self.carried[name] = Carried(copy.as_strided([copy.numel()], [1]), extremes)


def _extremes(grad: torch.Tensor | None) -> tuple[float, float] | None:
    """None for no gradient or one of zeros."""
    if grad is None or not (values := values_of(grad)).numel():
        return None
    low, high = map(float, torch.aminmax(values))
    return (low, high) if low or high else None
