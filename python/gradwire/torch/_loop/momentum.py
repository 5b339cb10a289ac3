"""Describes optimizers to the core, and edits the step of an SGD whose momentum dgc has taken over.

``src/training/momenta.h`` decides who applies the momentum.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch

from gradwire._core import Optimizer, OptimizerKind
from gradwire.torch import _compat
from gradwire.torch._config.names import Names

_ADAPTABLE = {
    inspect.unwrap(torch.optim.SGD.step): OptimizerKind.like_sgd,
    inspect.unwrap(torch.optim.Adam.step): OptimizerKind.adam,
    inspect.unwrap(torch.optim.AdamW.step): OptimizerKind.adam,
}


class Group(NamedTuple):
    """A parameter group's share of a model."""

    options: dict[str, Any]
    described: Optimizer
    parameters: dict[int, Any]  #: by their numbers in the core


def groups_of(optimizer: Any, names: Names, numbers: Mapping[str, int]) -> list[Group]:
    groups = []
    for options in optimizer.param_groups:
        if own := {numbers[n]: p for p in options["params"] if (n := names.get(p)) is not None}:
            groups.append(Group(options, _describe(optimizer, options), own))
    return groups


def is_adam(group: Mapping[str, Any]) -> bool:
    """Tell whether a parameter group has the momentum of Adam or one of its variants."""
    return "betas" in group and _momentum_of(group) > 0


def can_compensate(optimizer: Any) -> bool:
    """Other implementations of ``step`` may keep state in their groups, or by their position."""
    return inspect.unwrap(type(optimizer).step) in _ADAPTABLE


def _momentum_of(group: Mapping[str, Any]) -> float:
    return float(group.get("momentum") or group.get("beta1") or (group.get("betas") or [0])[0] or 0)


def _describe(optimizer: Any, group: Mapping[str, Any]) -> Optimizer:
    kind, momentum, has_betas = type(optimizer), _momentum_of(group), "betas" in group
    # A third party's "momentum" may be meant for the weight decay alone.
    is_known = kind.__module__.partition(".")[0] in ("torch", "gradwire")
    is_known = is_known or has_betas or not momentum or isinstance(optimizer, torch.optim.SGD)
    other = OptimizerKind.other if is_known else OptimizerKind.unfamiliar
    step = _ADAPTABLE.get(inspect.unwrap(kind.step), other)
    return Optimizer(
        OptimizerKind.sgd if kind is torch.optim.SGD else step,
        kind.__name__,
        momentum,
        bool(group.get("nesterov")),
        has_betas,
        # Adam, RMSprop, Muon and the like have an ``eps`` for their division. Lion has ``betas``.
        normalizes=has_betas or "eps" in group,
    )


class Takeover:
    """One step of SGD with gradients that already are velocities, apart from a factor.

    The optimizer's buffer holds only the momentum of the weight decay, as in the optimizer of DGC's
    authors.
    """

    @torch.no_grad()
    def __init__(
        self, optimizer: Any, group: dict[str, Any], parameters: list[Any], factor: float
    ) -> None:
        self._optimizer, self._group, self._parameters = optimizer, group, parameters
        self._factor = factor
        self._gradients = _compat.all_values(p.grad for p in parameters)
        if factor != 1:
            torch._foreach_mul_(self._gradients, 1 / factor)
        self._next_buffers = self._decay_momentum() if group["weight_decay"] else None

    def _buffers(self) -> dict[int, Any]:
        state = self._optimizer.state
        found = (state[p].get("momentum_buffer") if p in state else None for p in self._parameters)
        buffers = {k: buffer for k, buffer in enumerate(found) if buffer is not None}
        return dict(zip(buffers, _compat.all_values(buffers.values()), strict=True))

    def _decay_momentum(self) -> Any:
        """Return SGD's next momentum buffers for gradients of zero, on this rank."""
        group = self._group
        decays = torch._foreach_mul(_compat.all_values(self._parameters), group["weight_decay"])
        if earlier := self._buffers():
            own = [decays[k] for k in earlier]
            torch._foreach_mul_(own, 1 - group["dampening"])
            torch._foreach_add_(own, list(earlier.values()), alpha=group["momentum"])
        return decays

    @torch.no_grad()
    def end(self) -> None:
        """Take the gradients out of the buffers, and give them their size again."""
        if self._factor != 1:
            torch._foreach_mul_(self._gradients, self._factor)
        if not (found := self._buffers()):
            return
        buffers, group, decays = list(found.values()), self._group, self._next_buffers
        wanted = None if decays is None else [decays[k] for k in found]
        # A fused kernel skips the step if this is not zero. Reading it would wait for the device.
        if (found_inf := getattr(self._optimizer, "found_inf", None)) is not None:
            was_skipped = torch.as_tensor(found_inf).reshape(()) != 0
            pairs = zip(buffers, wanted or [0.0] * len(buffers), strict=True)
            wanted = [torch.where(was_skipped.to(now.device), now, own) for now, own in pairs]
        if group["nesterov"]:  # which has applied the gradient 1 + momentum times
            gradients = buffers if wanted is None else torch._foreach_sub(buffers, wanted)
            weights = _compat.all_values(self._parameters[k] for k in found)
            torch._foreach_add_(weights, gradients, alpha=float(group["lr"]) * group["momentum"])
        if wanted is None:
            torch._foreach_zero_(buffers)
        else:
            torch._foreach_copy_(buffers, wanted)
