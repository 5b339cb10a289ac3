"""Finds the optimizer and GradScaler of a script that does not hand them over.

Everything that reaches beyond the objects that gradwire was given is in this file.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import sys
import traceback
import weakref
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._loop import events

_logger = logging.getLogger("gradwire.torch")
_installed: list[contextlib.ExitStack] = []
_after_join: weakref.WeakKeyDictionary[Any, weakref.WeakMethod[Callable[[], None]]] = (
    weakref.WeakKeyDictionary()
)


def subscribe(observer: events.Observer) -> None:
    """Report the steps of all optimizers, and the scale of any GradScaler."""
    if not _installed:
        _installed.append(_install())
    events.unbound.add(observer)


def unsubscribe(observer: events.Observer) -> None:
    """The last observer takes the process-wide hooks with it."""
    events.unbound.discard(observer)
    if _installed and not list(events.unbound):
        _installed.pop().close()


def around_all_steps(before: Callable[[Any], None], after: Callable[[Any], None]) -> list[Any]:
    """Call two bound methods with each optimizer that steps, and return the hooks' handles."""

    def hook(method: Callable[[Any], None]) -> Any:
        reference = weakref.WeakMethod(method)
        return torch.compiler.disable(lambda own, *_: (alive := reference()) and alive(own))

    return [
        register_optimizer_step_pre_hook(hook(before)),
        register_optimizer_step_post_hook(hook(after)),
    ]


def at_end_of_join(model: Any, method: Callable[[], None]) -> None:
    """Call a bound method whenever all ranks leave this model's ``join``, which has no hooks."""
    _wrap_join()
    _after_join[model] = weakref.WeakMethod(method)


@functools.cache
def _wrap_join() -> None:
    hook_class = _compat.join_hook_class()
    original = hook_class.post_hook

    @functools.wraps(original)
    def post_hook(self: Any, is_last_joiner: bool) -> None:
        if (reference := _after_join.get(self.ddp)) and (method := reference()):
            method()
        original(self, is_last_joiner)

    hook_class.post_hook = post_hook


def stepping_scaler(optimizer: Optimizer) -> Any:
    """The GradScaler whose ``step`` is running. Raises ArgumentError.

    It passes itself only through a deprecated argument that wrappers of ``step`` hide.
    """
    _say_once("ShardedOptimizer searches the call stack for its GradScaler; pass scaler=")
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if _compat.is_stepping(scaler := frame.f_locals.get("self"), optimizer):
            return scaler
    raise ArgumentError("cannot report the overflow; call GradScaler.step on the optimizer itself")


def _install() -> contextlib.ExitStack:
    undo = contextlib.ExitStack()
    undo.callback(register_optimizer_step_pre_hook(torch.compiler.disable(_before_step)).remove)
    undo.callback(register_optimizer_step_post_hook(torch.compiler.disable(_after_step)).remove)

    # GradScaler has no hooks, and its first steps overflow before any optimizer has run.
    scaler_class: Any = torch.amp.GradScaler
    original, notify = scaler_class.scale, torch.compiler.disable(_before_scaling)

    @functools.wraps(original)
    def scale(self: Any, outputs: Any) -> Any:
        notify(self)
        return original(self, outputs)

    def restore() -> None:
        if scaler_class.scale is scale:  # else someone has wrapped ours, which then does nothing
            scaler_class.scale = original

    scaler_class.scale = scale
    undo.callback(restore)
    return undo


def _before_step(optimizer: Optimizer, *arguments: Any) -> events.Arguments | None:
    if not list(events.unbound):  # the last one was collected without being closed
        return None
    _say_once(
        "no optimizer is bound to a lossy hook, so it watches all optimizers and GradScalers of "
        "the process; use attach(model, spec, optimizer=, scaler=) or state.bind(...)"
    )
    return events.before_step(optimizer, *arguments)


def _after_step(optimizer: Optimizer, *_: object) -> None:
    if list(events.unbound):
        events.after_step(optimizer)


def _before_scaling(scaler: Any) -> None:
    for observer in list(events.unbound):
        if scaler.is_enabled():
            observer.note_loss_scale(_compat.loss_scale(scaler))


@functools.cache
def _say_once(text: str) -> None:
    if not dist.is_initialized() or dist.get_rank() == 0:
        _logger.info("%s", text)
