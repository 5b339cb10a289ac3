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


@torch.no_grad()
def take_over(
    optimizer: Any, group: dict[str, Any], factors: Mapping[Any, float], is_new: bool
) -> dict[Any, float]:
    """Begin a step of SGD for parameters whose gradients are velocities, times these factors.

    It applies the weight decay, whose momentum is all that the optimizer's buffers hold, as in the
    optimizer of DGC's authors. Returns by what SGD, without momentum and decay, must multiply each
    gradient. is_new: the buffers may still hold gradients.
    """
    state, gain = optimizer.state, 1 - group["dampening"]
    gains = {p: gain / factor for p, factor in factors.items()}
    fresh = [p for p in factors if state[p].get("momentum_buffer") is None]
    for parameter in fresh:  # SGD does not dampen its first step.
        state[parameter]["momentum_buffer"] = torch.zeros_like(parameter)
        gains[parameter] = 1 / factors[parameter]
    if group["weight_decay"] or is_new:
        begun = list(factors.keys() - fresh) if fresh else list(factors)
        _decay(optimizer, group, fresh, 1.0)
        _decay(optimizer, group, begun, gain)
    return gains


def _decay(optimizer: Any, group: dict[str, Any], parameters: list[Any], gain: float) -> None:
    if not parameters:
        return
    weights, decay, momentum = (
        _compat.all_values(parameters),
        group["weight_decay"],
        group["momentum"],
    )
    buffers = _compat.all_values(optimizer.state[p]["momentum_buffer"] for p in parameters)
    # A fused kernel skips the step if this is not zero. Reading it would wait for the device.
    found_inf = getattr(optimizer, "found_inf", None)
    steps = buffers if found_inf is None else [buffer.clone() for buffer in buffers]
    torch._foreach_mul_(steps, momentum)
    torch._foreach_add_(steps, weights, alpha=gain * decay)
    if found_inf is not None:
        for buffer, step in zip(buffers, steps, strict=True):
            buffer.copy_(torch.where(found_inf.reshape(()).to(step.device) != 0, buffer, step))
    if group["nesterov"]:
        steps = list(torch._foreach_mul(steps, momentum))
        torch._foreach_add_(steps, weights, alpha=decay)
    if found_inf is not None:
        steps = [step * (found_inf.reshape(()).to(step.device) == 0) for step in steps]
    if torch.is_tensor(rate := group["lr"]):
        steps, rate = [step * rate.to(step.device) for step in steps], 1.0
    torch._foreach_add_(weights, steps, alpha=-rate)
    if not decay:
        torch._foreach_zero_(buffers)
