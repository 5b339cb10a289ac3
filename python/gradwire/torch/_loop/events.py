"""Tells lossy hooks about the steps of the optimizers that are bound to them."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from typing import Any, Protocol

import torch
from torch.optim import Optimizer

from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._loop import delay, momentum

Arguments = tuple[tuple[Any, ...], dict[str, Any]]
ByParameter = dict[torch.Tensor, float]


class Observer(Protocol):
    def before_optimizer_step(self, optimizer: Optimizer) -> None: ...
    def note_gradients(self, optimizer: Optimizer) -> tuple[ByParameter, ByParameter]: ...
    def after_optimizer_step(self, optimizer: Optimizer) -> None: ...
    def note_loss_scale(self, scale: float | torch.Tensor) -> None: ...


class _Binding:
    """One pair of hooks serves all models that an optimizer trains: it is split only once."""

    def __init__(self, optimizer: Optimizer) -> None:
        self.observers: weakref.WeakSet[Observer] = weakref.WeakSet()
        self.handles = [
            optimizer.register_step_pre_hook(_unless_discovered(before_step)),
            optimizer.register_step_post_hook(_unless_discovered(after_step)),
        ]


_bindings: weakref.WeakKeyDictionary[Optimizer, _Binding] = weakref.WeakKeyDictionary()
#: Observers of all optimizers. While there is one, the hooks of ``discovery`` serve everybody.
unbound: weakref.WeakSet[Observer] = weakref.WeakSet()


def optimizers_in(given: object) -> list[Optimizer]:
    """The optimizers of an ``optimizer=`` argument, with those they wrap. Raises ArgumentError."""
    if given is None:
        return []
    found = []
    for outer in given if isinstance(given, list | tuple) else [given]:
        if not (own := list(_unwrapped(outer))):
            raise ArgumentError(
                f"optimizer must be a torch.optim.Optimizer or a list of them, got {outer!r}"
            )
        found += own
    return found


def bind(observer: Observer, optimizer: Optimizer) -> None:
    if optimizer not in _bindings:
        _bindings[optimizer] = _Binding(optimizer)
    _bindings[optimizer].observers.add(observer)


def unbind(observer: Observer) -> None:
    """Remove the hooks that no other observer needs."""
    for optimizer, binding in list(_bindings.items()):
        binding.observers.discard(observer)
        if not list(binding.observers):
            for handle in _bindings.pop(optimizer).handles:
                handle.remove()
    if not list(unbound):
        delay.release(keep=_bindings)


def before_step(
    optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> Arguments | None:
    delay.restore_groups(optimizer)  # in case the last step was interrupted
    observers = _observers_of(optimizer)
    for observer in observers:
        observer.before_optimizer_step(optimizer)
    can_compensate = bool(observers) and momentum.can_compensate(optimizer)

    def look() -> None:
        delays: ByParameter = {}
        gains: ByParameter = {}
        for own_delays, own_gains in (own.note_gradients(optimizer) for own in observers):
            delays |= own_delays
            gains |= own_gains
        delay.split_groups(optimizer, delays, gains)

    closure = args[1] if len(args) > 1 else kwargs.get("closure")
    other_hooks = len(_compat.optimizer_hooks(optimizer, "step_pre")) - (optimizer in _bindings)
    if not (observers and (callable(closure) or (can_compensate and other_hooks))):
        look()
        return None

    def closure_then_look(*own: Any, **options: Any) -> Any:
        """It runs after all pre-hooks, which so see the user's own groups."""
        loss = None if closure is None else closure(*own, **options)
        look()
        return loss

    if len(args) > 1:
        return (args[0], closure_then_look, *args[2:]), kwargs
    return args, {**kwargs, "closure": closure_then_look}


def after_step(optimizer: Optimizer, *_: object) -> None:
    delay.restore_groups(optimizer)
    delay.prefetch_steps(optimizer)
    for observer in _observers_of(optimizer):
        observer.after_optimizer_step(optimizer)


def _observers_of(optimizer: Optimizer) -> list[Observer]:
    binding = _bindings.get(optimizer)
    return list(dict.fromkeys([*unbound, *(binding.observers if binding else ())]))


def _unless_discovered(hook: Callable[..., Any]) -> Any:
    return torch.compiler.disable(lambda *args: None if list(unbound) else hook(*args))


def _unwrapped(optimizer: object) -> Iterator[Optimizer]:
    """The wrappers of Accelerate and Lightning have no hooks of their own; DiLoCo and ZeRO do."""
    members = getattr(optimizer, "__dict__", {})
    if isinstance(optimizer, Optimizer) and "_optimizer_step_pre_hooks" in members:
        yield optimizer
    for name in ("optimizer", "_optimizer", "optim"):
        if name in members:
            yield from _unwrapped(members[name])
