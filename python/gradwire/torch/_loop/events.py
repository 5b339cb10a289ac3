"""Tells lossy hooks about the optimizers and GradScalers that ``attach`` is never given."""

from __future__ import annotations

import functools
import weakref
from typing import Any, Protocol

import torch
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from gradwire.torch import _compat
from gradwire.torch._loop.delay import can_compensate, restore_groups, split_groups


class Observer(Protocol):
    def before_optimizer_step(self, optimizer: Any) -> None: ...
    def delays_to_compensate(self, optimizer: Any) -> dict[Any, float]: ...
    def after_optimizer_step(self, optimizer: Any) -> None: ...
    def note_loss_scale(self, scale: float) -> None: ...


_observers: weakref.WeakSet[Observer] = weakref.WeakSet()


def subscribe(observer: Observer) -> None:
    _install()
    _observers.add(observer)


def unsubscribe(observer: Observer) -> None:
    _observers.discard(observer)


@functools.cache
def _install() -> None:
    register_optimizer_step_pre_hook(torch.compiler.disable(_before_step))
    register_optimizer_step_post_hook(torch.compiler.disable(_after_step))

    # GradScaler has no hooks, and its first steps overflow before any optimizer has run.
    scaler_class = _compat.grad_scaler_class()
    original, notify = scaler_class.scale, torch.compiler.disable(_before_scaling)

    @functools.wraps(original)
    def scale(self: Any, outputs: Any) -> Any:
        notify(self)
        return original(self, outputs)

    scaler_class.scale = scale


def _before_step(optimizer: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    restore_groups(optimizer)  # in case the last step was interrupted
    for observer in list(_observers):
        observer.before_optimizer_step(optimizer)
    if not _observers or not can_compensate(optimizer):
        return None
    closure = args[1] if len(args) > 1 else kwargs.get("closure")
    if closure is None:
        _compensate(optimizer)
        return None

    def closure_then_compensate() -> Any:
        loss = closure()
        _compensate(optimizer)
        return loss

    return args[:1], {**kwargs, "closure": closure_then_compensate}


def _compensate(optimizer: Any) -> None:
    delays: dict[Any, float] = {}
    for observer in list(_observers):  # one optimizer may train several models
        delays |= observer.delays_to_compensate(optimizer)
    split_groups(optimizer, delays)


def _after_step(optimizer: Any, *_: Any) -> None:
    restore_groups(optimizer)
    for observer in list(_observers):
        observer.after_optimizer_step(optimizer)


def _before_scaling(scaler: Any) -> None:
    if scaler.is_enabled():
        for observer in list(_observers):
            observer.note_loss_scale(scaler.get_scale())
