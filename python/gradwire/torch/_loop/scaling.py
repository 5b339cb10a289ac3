"""Loss scaling. Methods see unscaled gradients, so their state outlasts a change of scale."""

from __future__ import annotations

import math
from typing import Protocol, runtime_checkable

import torch

from gradwire.errors import ArgumentError
from gradwire.torch import _compat


@runtime_checkable
class Scaler(Protocol):
    """What is needed of a ``torch.amp.GradScaler``."""

    def is_enabled(self) -> bool: ...
    def get_scale(self) -> float: ...


def check_scaler(scaler: object) -> None:
    if scaler is not None and (isinstance(scaler, type) or not isinstance(scaler, Scaler)):
        raise ArgumentError(f"scaler must be a torch.amp.GradScaler object, got {scaler!r}")


def divisor_of(optimizer: object) -> torch.Tensor | None:
    """Return by what a fused optimizer divides its gradients in the step of a GradScaler.

    After an overflow, its ``step`` runs but applies nothing, as if the divisor were infinite.
    """
    scale: torch.Tensor | None = getattr(optimizer, "grad_scale", None)
    if not isinstance(found_inf := getattr(optimizer, "found_inf", None), torch.Tensor):
        return scale
    is_skipped = _compat.values_of(found_inf).reshape(()) != 0
    return torch.where(is_skipped, math.inf, 1.0 if scale is None else scale)


class LossScale:
    """The scale of the current backward pass, from a GradScaler or from the user."""

    def __init__(self) -> None:
        self.observed: float | torch.Tensor | None = None
        self.scaler: Scaler | None = None  #: the one that is bound
        #: The scale of the residuals. Release 0.1.0 saved them scaled, without saying by what:
        #: None takes the first scale that is seen.
        self.unit: float | None = 1.0
        self.divisor: float | None = None  #: of this pass; None without loss scaling
        self._given: float | None = None

    def set(self, scale: float | None) -> None:
        if scale is not None and not 0 < scale < math.inf:
            raise ArgumentError(f"loss scale must be above 0 and finite, or None, got {scale!r}")
        self._given = None if scale is None else float(scale)

    @property
    def is_in_use(self) -> bool:
        """Tell whether the loop has a loss scale, without reading it."""
        is_found = self.observed is not None if self.scaler is None else self.scaler.is_enabled()
        return is_found or self._given is not None

    def read_scaler(self) -> torch.Event | None:
        """Call it on the thread of the backward pass, and ``begin_pass`` after the event."""
        if self.scaler is not None:
            self.observed = _compat.loss_scale(self.scaler) if self.scaler.is_enabled() else None
        if not isinstance(scale := self.observed, torch.Tensor) or scale.is_cpu:
            return None
        stream = torch.accelerator.current_stream(scale.device)
        scale.record_stream(stream)  # FSDP reduces on another stream than the one that made it.
        self.observed = scale.to("cpu", non_blocking=True)
        return _compat.sleeping_event(stream)

    def begin_pass(self) -> None:
        scale = self._given or (None if self.observed is None else float(self.observed))
        self.unit = self.unit or scale or 1.0
        self.divisor = None if scale is None else scale / self.unit
