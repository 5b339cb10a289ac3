"""Applies momentum once when both the method (dgc, lgc) and the optimizer have it."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

import torch

from gradwire.torch import _compat
from gradwire.torch._config.names import Names
from gradwire.torch._lossy.means import LossyMeans

_OFF = (0.0, False)
_PATIENCE = 10  # steps of other optimizers, after which this model's should have been seen


class Momentum:
    """With ``torch.optim.SGD`` the method takes over the momentum of the gradients.

    The optimizer's buffer then holds only that of the weight decay, as in the optimizer of DGC's
    authors. Other optimizers keep their momentum, and the method's is turned off.
    """

    def __init__(self, names: Names, means: LossyMeans) -> None:
        self.overrides: dict[str, tuple[float, bool]] = {}  #: (momentum, nesterov) by parameter
        self._applies, self._warn, specs = means.state.has_momentum, means.advice.warn, means.given
        self.names = names.where(self._applies)
        self._bound: dict[str, bool] = {}  # to an optimizer with momentum, and if that is Adam
        self._has_own = any(spec.momentum for spec in specs)  # else only what SGD hands over
        self._next_buffers: dict[str, Any] = {}
        self._has_optimizer = False
        self._foreign_steps = 0

    def bind(self, optimizer: Any) -> None:
        """Under Adam the method's momentum is off from the start, and so never takes memory."""
        for name, _, group in held_by(optimizer, self.names):
            if is_adam(group):
                self.overrides[name] = _OFF
                self._warn_of_lost_correction(optimizer)
            if momentum_of(group):
                self._bound[name] = "betas" in group

    def resume(self, overrides: dict[str, tuple[float, bool]]) -> None:
        """What a bound Adam has turned off stays off, unless the checkpoint says otherwise."""
        self.overrides = dict.fromkeys(sorted(self.under_adam()), _OFF) | overrides

    def under_adam(self) -> set[str]:
        """Return the parameters that have no momentum in any step, because of a bound Adam."""
        return {name for name, has_betas in self._bound.items() if has_betas}

    def needs_method(self, name: str, *, has_saved_momentum: bool) -> bool:
        """Tell whether a tensor would lose its momentum if it went past the method."""
        if self.overrides.get(name) == _OFF or not self._applies(name):
            return False
        return has_saved_momentum or not (name in self._bound or name in self.overrides)

    def before_step(self, optimizer: Any) -> None:
        """Gradients may not exist yet: a closure computes them inside ``step``."""
        taken_over: dict[int, tuple[dict[str, Any], dict[str, Any]]] = {}
        for name, parameter, group in held_by(optimizer, self.names):
            self._has_optimizer = True
            # Once off it stays off: a sharded optimizer runs an inner SGD on some ranks only.
            if self.overrides.get(name) == _OFF:
                continue
            if not momentum_of(group):
                if name in self.overrides:  # That was the momentum of a replaced optimizer.
                    self.overrides[name] = _OFF
            elif type(optimizer) is torch.optim.SGD and group["momentum"] < 1:
                self.overrides[name] = (float(group["momentum"]), bool(group["nesterov"]))
                taken_over.setdefault(id(group), (group, {}))[1][name] = parameter
            elif "betas" in group or _is_known(optimizer):
                self.overrides[name] = _OFF
                self._warn_of_lost_correction(optimizer)
            else:
                self._warn_of_double_momentum(optimizer)
        for group, parameters in taken_over.values():
            self._next_buffers |= _decay_momentum(parameters, optimizer, group)

    def is_taken_over(self, name: str) -> bool:
        """Whether the method supplies the momentum of the optimizer step in progress."""
        return name in self._next_buffers

    def after_step(self, optimizer: Any, reduced: Collection[str]) -> None:
        """reduced: the parameters whose gradients came from the method."""
        if reduced and not self._has_optimizer and any(map(momentum_of, optimizer.param_groups)):
            self._foreign_steps += 1  # perhaps on master copies of the parameters
            if self._foreign_steps == _PATIENCE:
                self._warn_of_double_momentum(optimizer)
        # A fused kernel skips the step if this is not zero. Reading it would wait for the device.
        found_inf = getattr(optimizer, "found_inf", None)
        was_skipped = None if found_inf is None else torch.as_tensor(found_inf).reshape(()) != 0
        for name, parameter, group in held_by(optimizer, self.names):
            is_taken_over = self.is_taken_over(name)
            wanted = self._next_buffers.pop(name, None)
            if parameter.grad is None:
                continue
            if is_taken_over and name in reduced:
                buffer = optimizer.state.get(parameter, {}).get("momentum_buffer")
                if buffer is not None:
                    _remove_gradient(parameter, buffer, wanted, group, was_skipped)
            elif self._has_own and not momentum_of(group) and _bypasses_method(parameter.grad):
                self._warn(
                    "float64, complex and sparse gradients are sent losslessly and get no momentum "
                    "from the method; give torch.optim.SGD the momentum, which then covers all"
                )

    def _warn_of_lost_correction(self, optimizer: Any) -> None:
        if self._has_own:
            self._warn(
                f"{type(optimizer).__name__} has its own momentum, so momentum correction is "
                "turned off and plain error feedback remains. To keep the correction use "
                "torch.optim.SGD; to silence this, add momentum=0 to the spec"
            )

    def _warn_of_double_momentum(self, optimizer: Any) -> None:
        if self._has_own:
            self._warn(
                f"if {type(optimizer).__name__} applies momentum to this model's gradients, it is "
                "applied twice; add momentum=0 to the spec"
            )


def held_by(optimizer: Any, names: Names) -> Iterator[tuple[str, Any, dict[str, Any]]]:
    """Yield name, parameter and parameter group for an optimizer's share of a model."""
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if (name := names.get(parameter)) is not None:
                yield name, parameter, group


def momentum_of(group: dict[str, Any]) -> float:
    return float(group.get("momentum") or group.get("beta1") or (group.get("betas") or [0])[0] or 0)


def is_adam(group: dict[str, Any]) -> bool:
    """Tell whether a parameter group has the momentum of Adam or one of its variants."""
    return "betas" in group and momentum_of(group) > 0


def _is_known(optimizer: Any) -> bool:
    """A third party's "momentum" may be meant for the weight decay alone."""
    package = type(optimizer).__module__.partition(".")[0]
    return package in ("torch", "gradwire") or isinstance(optimizer, torch.optim.SGD)


def _bypasses_method(grad: Any) -> bool:
    return bool(grad.is_sparse or grad.is_complex() or grad.dtype == torch.float64)


def _decay_momentum(
    parameters: dict[str, Any], optimizer: Any, group: dict[str, Any]
) -> dict[str, Any]:
    """SGD's next momentum buffers for gradients of zero, on this rank; None stands for zeros."""
    if not group["weight_decay"]:
        return dict.fromkeys(parameters)
    weights = list(map(_compat.values_of, parameters.values()))
    buffers = [optimizer.state.get(p, {}).get("momentum_buffer") for p in parameters.values()]
    decays = torch._foreach_mul(weights, group["weight_decay"])
    if begun := [k for k, buffer in enumerate(buffers) if buffer is not None]:
        own = [decays[k] for k in begun]
        torch._foreach_mul_(own, 1 - group["dampening"])
        earlier = [_compat.values_of(buffers[k]) for k in begun]
        torch._foreach_add_(own, earlier, alpha=group["momentum"])
    return dict(zip(parameters, decays, strict=True))


def _remove_gradient(
    parameter: Any, buffer: Any, wanted: Any, group: dict[str, Any], was_skipped: Any
) -> None:
    """was_skipped: None, or a tensor that tells whether the step has changed nothing."""
    buffer = _compat.values_of(buffer)

    def unless_skipped(value: Any, otherwise: Any) -> Any:
        if was_skipped is None:
            return value
        return torch.where(was_skipped.to(buffer.device), otherwise, value)

    if group["nesterov"]:  # which has applied the gradient 1 + momentum times
        gradient = unless_skipped(buffer if wanted is None else buffer - wanted, 0.0)
        _compat.values_of(parameter).add_(gradient, alpha=float(group["lr"]) * group["momentum"])
    if wanted is None and was_skipped is None:
        buffer.zero_()
    else:
        buffer.copy_(unless_skipped(0.0 if wanted is None else wanted, buffer))
