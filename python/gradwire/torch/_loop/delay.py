"""Gives parameters the options that a lossy method needs, for one step of their optimizer.

Those are the momentum of ``src/training/delay.h``, or none where the method has applied it. PyTorch
has options per group only, so the groups are split for the duration of that step.
"""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Container, Mapping
from typing import Any

import torch
from torch.utils.hooks import RemovableHandle

from gradwire import _core
from gradwire.torch import _compat
from gradwire.torch._lossy.readback import Readback

Group = dict[str, Any]
Options = tuple[tuple[str, Any], ...]

_PLAIN = {"momentum": 0, "dampening": 0, "nesterov": False, "weight_decay": 0}
#: The user's groups while an optimizer is split, and None between its steps.
_originals: weakref.WeakKeyDictionary[Any, list[Group] | None] = weakref.WeakKeyDictionary()
#: The split groups of a step in progress, while its state is being read.
_split: weakref.WeakKeyDictionary[Any, list[Group]] = weakref.WeakKeyDictionary()
_handles: weakref.WeakKeyDictionary[Any, list[RemovableHandle]] = weakref.WeakKeyDictionary()
#: The values of an optimizer's step counters, if those are on a device.
_prefetched: weakref.WeakKeyDictionary[Any, Readback[torch.Tensor]] = weakref.WeakKeyDictionary()


def split_groups(optimizer: Any, delays: Mapping[Any, float], gains: Mapping[Any, float]) -> None:
    """Until ``restore_groups``, compensate the delays, in steps by parameter.

    gains: SGD subtracts the gradients of these parameters as they are, times the gain and its rate.
    """
    if not (delays or gains):
        return
    groups, steps = [], _prefetched[optimizer].numbers() if optimizer in _prefetched else {}
    for group in optimizer.param_groups:
        members: dict[Options | float, list[Any]] = defaultdict(list)
        for parameter in group["params"]:
            key: Options | float = gains.get(parameter, ())
            if delays and (delay := delays.get(parameter)):
                step = optimizer.state.get(parameter, {}).get("step", 0)
                key = _options(group, int(steps.get(step, step)), delay)
            members[key].append(parameter)
        for key, own in members.items():
            options = dict(key) if isinstance(key, tuple) else _PLAIN | {"lr": group["lr"] * key}
            groups.append({**group, **options, "params": own})
    if optimizer not in _handles:
        # A signal handler may read the state during a step, and one that raises runs no post-hook.
        _handles[optimizer] = [
            optimizer.register_state_dict_pre_hook(_show_own_groups, prepend=True),
            optimizer.register_state_dict_post_hook(_split_again),
            optimizer.register_load_state_dict_pre_hook(restore_groups, prepend=True),
            _compat.prepend_step_post_hook(optimizer, torch.compiler.disable(restore_groups)),
        ]
    _originals[optimizer], optimizer.param_groups = optimizer.param_groups, groups


def restore_groups(optimizer: Any, *_: Any) -> None:
    if groups := _originals.get(optimizer):
        optimizer.param_groups = groups
        _originals[optimizer] = None
        _split.pop(optimizer, None)


def _show_own_groups(optimizer: Any) -> None:
    if (groups := _originals.get(optimizer)) and optimizer.param_groups is not groups:
        _split[optimizer], optimizer.param_groups = optimizer.param_groups, groups


def _split_again(optimizer: Any, _: object) -> None:
    optimizer.param_groups = _split.pop(optimizer, optimizer.param_groups)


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
    if "betas" in group:
        beta1, beta2 = map(float, group["betas"])
        return (("betas", _core.compensated_adam(beta1, beta2, step, delay)),)
    if not 0 < group["momentum"] < 1:
        return ()
    momentum, dampening = _core.compensated_sgd(group["momentum"], group["dampening"], delay)
    return ("momentum", momentum), ("dampening", dampening), ("nesterov", False)
