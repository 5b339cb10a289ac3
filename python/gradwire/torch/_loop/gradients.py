"""What DDP does not tell a hook: which parameters were used, and what ``.grad`` held before."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterable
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
        self._empty: dict[str, bool] = {}  # reduced gradients that are now zero, or None (True)
        self._handles = [
            parameters[name].register_hook(unserializable_hook(partial(self._note, name)))
            for name in self._parameters
        ]

    def capture(self, parameters: dict[str, Any]) -> None:
        """Note what is accumulated onto, where the exchange gets only the new gradients."""
        for name in self.reduced & parameters.keys():
            if extremes := self._look_at(name, parameters[name].grad):
                self.carried[name] = Carried(None, extremes)

    def combine_shards(self, names: list[str], maximum: Callable[[list[int]], list[int]]) -> None:
        """Agree on what ``capture`` has found, where each rank has seen only its shard.

        A sparse mean may leave one shard zero, and an overflow may be in one shard only.
        """
        unseen, absent, zero, finite, overflowed = range(5)
        own = {name: absent if is_none else zero for name, is_none in self._empty.items()}
        own |= {name: finite if c.is_finite else overflowed for name, c in self.carried.items()}
        found = dict(zip(names, maximum([own.get(name, unseen) for name in names]), strict=True))
        self._empty = {
            name: kind == absent for name, kind in found.items() if kind in (absent, zero)
        }
        self.carried = {
            name: Carried(None, (0.0, 1.0 if kind == finite else math.inf))
            for name, kind in found.items()
            if kind >= finite
        }

    def take_cleared(self) -> set[str]:
        """The means that were cleared before an optimizer had consumed them.

        Zeros beside other values do not count: a sparse mean may have no element of a tensor.
        """
        empty, self._empty = self._empty, {}
        return {n for n, is_none in empty.items() if is_none or not self.carried} & self.reduced

    def _look_at(self, name: str, grad: torch.Tensor | None) -> tuple[float, float] | None:
        if (extremes := _extremes(grad)) is None:
            self._empty[name] = grad is None
        return extremes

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
        if extremes := self._look_at(name, grad):
            copy = grad.detach().to("cpu", copy=True)  # keeps the strides, which DDP has set
            self.carried[name] = Carried(copy.as_strided([copy.numel()], [1]), extremes)


def _extremes(grad: torch.Tensor | None) -> tuple[float, float] | None:
    """None for no gradient or one of zeros."""
    if grad is None or not (values := values_of(grad)).numel():
        return None
    low, high = map(float, torch.aminmax(values))
    return (low, high) if low or high else None
