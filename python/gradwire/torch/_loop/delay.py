"""Delay compensation: an optimizer's momentum is shortened by the delay of error feedback.

Momentum spreads a gradient over the next 1 / (1 - beta) steps, its horizon. Error feedback already
sums gradients and releases them late, and the two delays in series make training oscillate.
PyTorch has options per group only, so the groups are split for the duration of a step.
"""

from __future__ import annotations

import inspect
import weakref
from collections import defaultdict
from collections.abc import Container, Mapping
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from gradwire.torch import _compat
from gradwire.torch._lossy.readback import Readback

Group = dict[str, Any]
Options = tuple[tuple[str, Any], ...]

_MIN_MOMENTUM = 1e-6  # at 0, SGD would ignore `dampening` and create no state
_MAX_VARIANCE_HORIZON = 1000  # that of Adam's default beta2
_SUPPORTED = (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW)
#: The user's groups while an optimizer is split, and None between its steps.
_originals: weakref.WeakKeyDictionary[Any, list[Group] | None] = weakref.WeakKeyDictionary()
_handles: weakref.WeakKeyDictionary[Any, list[RemovableHandle]] = weakref.WeakKeyDictionary()
#: The values of an optimizer's step counters, if those are on a device.
_prefetched: weakref.WeakKeyDictionary[Any, Readback[torch.Tensor]] = weakref.WeakKeyDictionary()


def can_compensate(optimizer: Any) -> bool:
    """Other implementations of ``step`` may keep state in their groups, or by their position."""
    step = inspect.unwrap(type(optimizer).step)
    return any(step is inspect.unwrap(known.step) for known in _SUPPORTED)


def delay_warning(optimizer: Any, *, compensate: bool) -> str:
    """What to say about a long delay, if anything.

    compensate: the spec asks for it, or the user has been told to.
    """
    optimizer = getattr(optimizer, "optim", optimizer)  # inside a ZeroRedundancyOptimizer
    is_supported = can_compensate(optimizer)
    if is_supported and (compensate or isinstance(optimizer, torch.optim.SGD)):
        return ""  # uncompensated SGD loses too little for a warning
    remedy = "Add delay=compensate to the method's parameters"
    if not is_supported:
        remedy = "Only torch.optim's SGD, Adam and AdamW can be compensated; lower its momentum"
    return (
        f"error feedback delays gradients, and the momentum of {type(optimizer).__name__} delays "
        f"them again, which can cost much accuracy. {remedy}, or silence this with delay=ignore"
    )


def split_groups(optimizer: Any, delays: Mapping[Any, float]) -> None:
    """Compensate the delays, in steps by parameter, until ``restore_groups``."""
    if not delays:
        return
    groups, steps = [], _prefetched[optimizer].numbers() if optimizer in _prefetched else {}
    for group in optimizer.param_groups:
        members: dict[Options, list[Any]] = defaultdict(list)
        for parameter in group["params"]:
            step = optimizer.state.get(parameter, {}).get("step", 0)
            step = int(steps.get(step, step))
            members[_options(group, step, delays.get(parameter, 0))].append(parameter)
        groups += [{**group, **dict(options), "params": own} for options, own in members.items()]
    if optimizer not in _handles:
        # A step that is interrupted runs no post-hook, and scripts then often save a checkpoint.
        _handles[optimizer] = [
            optimizer.register_state_dict_pre_hook(restore_groups, prepend=True),
            optimizer.register_load_state_dict_pre_hook(restore_groups, prepend=True),
            _compat.prepend_step_post_hook(optimizer, torch.compiler.disable(restore_groups)),
        ]
    _originals[optimizer], optimizer.param_groups = optimizer.param_groups, groups


def restore_groups(optimizer: Any, *_: Any) -> None:
    if groups := _originals.get(optimizer):
        optimizer.param_groups, _originals[optimizer] = groups, None


def prefetch_steps(optimizer: torch.optim.Optimizer) -> None:
    """Begin to copy the step counters of a fused or capturable optimizer, for its next step.

    Counting on the host would go wrong when a GradScaler makes the device skip a step.
    """
    steps = (
        [state.get("step") for state in optimizer.state.values()] if optimizer in _handles else []
    )
    if counters := {s: s for s in steps if isinstance(s, torch.Tensor) and _compat.has_streams(s)}:
        _prefetched[optimizer] = Readback(counters)


def release(keep: Container[Any]) -> None:
    """Leave all other optimizers as they were before their first split."""
    for optimizer in [optimizer for optimizer in _handles if optimizer not in keep]:
        restore_groups(optimizer)
        _prefetched.pop(optimizer, None)
        for handle in _handles.pop(optimizer):
            handle.remove()


def _options(group: Group, step: int, delay: float) -> Options:
    if delay and "betas" in group:
        beta1, beta2 = map(float, group["betas"])
        return (("betas", (_shortened(beta1, delay), _lengthened(beta2, delay, step))),)
    if delay and 0 < group["momentum"] < 1:
        # With under a third of the horizon, rates that dense training tolerates can diverge.
        delay = min(delay, 2 / 3 / (1 - group["momentum"]))
        momentum = max(_shortened(group["momentum"], delay), _MIN_MOMENTUM)
        # Each gradient keeps its total weight, and the buffer its scale.
        weight = (1 - group["dampening"]) * (1 - momentum) / (1 - group["momentum"])
        return ("momentum", momentum), ("dampening", 1 - weight), ("nesterov", False)
    return ()


def _shortened(beta: float, delay: float) -> float:
    return 1 - 1 / max(1 / (1 - beta) - delay, 1)


def _lengthened(beta2: float, delay: float, step: int) -> float:
    """Let the second moment span as many updates of an element as it spanned steps.

    Adam's bias correction assumes a constant beta2, but is near 1 for a horizon of at most half the
    steps so far. That limit grows in powers of two, so that a compiled step is rarely recompiled.
    """
    limit = max(2 ** step.bit_length() / 4, 1)
    return float(max(beta2, 1 - 1 / min((1 + delay) / (1 - beta2), _MAX_VARIANCE_HORIZON, limit)))
