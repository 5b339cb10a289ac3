"""Finds edits of ``.grad`` after the backward pass that would act otherwise on the mean.

Under DDP a loop edits the mean, and under ``ShardedOptimizer`` this rank's own gradient. The two
agree if all ranks multiply a gradient by the same factor. So each gradient's largest magnitude and
a sample of its elements are read after the backward pass and again in the step. Their ratios bound
the factor, and the ranks' bounds must overlap. Values are compared, since edits through ``.data``
or NumPy leave no other trace.
"""

from __future__ import annotations

import warnings
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from gradwire.torch import _compat
from gradwire.torch._comm import finalizers
from gradwire.torch._lossy.readback import Readback
from gradwire.torch._sampling import Sampler

Floats = NDArray[np.float64]

_ROUNDINGS = 3  # that may lie between the two readings, as from unscaling and dividing
_LEAST_TOLERANCE = 1e-6  # wide types have room for more of them


class EditWatch:
    def __init__(self, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        self._parameters: list[Any] = []
        self._sample = Sampler()
        self._before: dict[int, torch.Tensor] = {}  # readings, by the number of the parameter
        self._versions: dict[int, int] = {}  # of the gradients, at the end of their pass
        self._has_idle_edit = self._has_warned = False
        # For each parameter: the least that its factor can be, and minus the largest.
        self._bounds = np.zeros((2, 0), np.int64)
        self._accumulated: set[int] = set()  # in the running backward pass
        self._pass: int | None = None  # whose end is awaited
        self._unhook: list[Callable[[], object]] = []

    def add(self, parameter: Any) -> None:
        k, reference = len(self._parameters), weakref.ref(self)
        self._parameters.append(parameter)

        def accumulated(_: Any) -> None:
            if (watch := reference()) is not None:
                watch._note(k)

        if self._is_enabled and parameter.numel() and not parameter.is_inference():
            is_trained, parameter.requires_grad = parameter.requires_grad, True  # it may thaw
            handle = parameter.register_post_accumulate_grad_hook(accumulated)
            parameter.requires_grad = is_trained
            self._unhook.append(finalizers.register(self, handle.remove))

    def close(self) -> None:
        for unhook in self._unhook:
            unhook()
        self.forget()

    def forget(self) -> None:
        """The gradients have been used."""
        self._before = {}

    def accept(self) -> None:
        """Compare with the gradients as they are now."""
        self._before = self._read(self._before)
        self._note_versions(self._before)

    def numbers(self) -> list[int]:
        """Return two numbers, whose maximum over all ranks ``conflicts`` needs."""
        bounds = np.tile([[0.0], [np.inf]], len(self._parameters))
        if now := self._read(self._before):
            rows = _on_host([*(self._before[k] for k in now), *now.values()])
            types = [torch.finfo(reading.dtype) for reading in now.values()]
            before, after = rows[: len(now)], rows[len(now) :]
            bounds[:, list(now)] = _factor_bounds(before, after, types)
            if after.any() and np.array_equal(before, after):
                self._has_idle_edit |= all(self._version(k) > self._versions[k] for k in now)
        # As integers, nonnegative floats keep their order.
        self._bounds = bounds.view(np.int64) * np.array([[1], [-1]])
        return [int(row.max(initial=np.iinfo(np.int64).min + 1)) for row in self._bounds]

    def conflicts(
        self, joined: Sequence[int], maximum: Callable[[list[int]], list[int]]
    ) -> list[int]:
        """Return the parameters whose gradients no single factor explains, alike on all ranks.

        maximum: over all ranks. It is called only if the gradients have no factor in common.
        """
        if joined[0] <= -joined[1]:
            return []
        least, minus_most = np.reshape(maximum(self._bounds.ravel().tolist()), (2, -1))
        return [int(k) for k in np.flatnonzero(least > -minus_most)]

    def warn_of_idle_clipping(self) -> None:
        """Clipping that has not yet acted multiplies by 1, and would fail only hours later."""
        if self._has_idle_edit and not self._has_warned:
            self._has_warned = True
            warnings.warn(
                "all gradients were modified after backward() without changing, as by clipping "
                "below its limit. Unless the model is also wrapped in DDP, step() will raise once "
                "that acts; clip with optimizer.clip_grad_norm_() or max_norm= instead",
                stacklevel=4,
            )

    def _version(self, k: int) -> int:
        return _compat.version_counter(self._parameters[k].grad)

    def _note_versions(self, numbers: Iterable[int]) -> None:
        self._versions.update((k, self._version(k)) for k in numbers)

    def _note(self, k: int) -> None:
        self._before.pop(k, None)
        self._accumulated.add(k)
        if (number := _compat.backward_pass_id()) is None:
            self._end_pass()
        elif number != self._pass:  # The script's own hooks come first, as under DDP.
            self._pass = number
            _compat.after_outermost_backward(self._end_pass)

    def _end_pass(self) -> None:
        readings = self._read(self._accumulated)
        self._before |= readings
        self._note_versions(readings)
        self._accumulated = set()

    def _read(self, numbers: Iterable[int]) -> dict[int, torch.Tensor]:
        """Return each gradient's two extremes and its sample, without waiting for a device."""
        readings = {}
        for k in numbers:
            if (gradient := self._parameters[k].grad) is not None:
                values = gradient.detach().to_dense()
                readings[k] = torch.cat([torch.stack(values.aminmax()), self._sample(values)])
        return readings


def _on_host(readings: list[torch.Tensor]) -> Floats:
    found = Readback(dict(enumerate(readings))).tensors()
    values: Floats = torch.stack([found[k] for k in range(len(readings))]).double().numpy()
    return values


def _factor_bounds(before: Floats, now: Floats, types: Sequence[torch.finfo]) -> Floats:
    """Return the least and the largest magnitude that each gradient's factor can have.

    before, now: a reading in each row. Where no factor fits, the least exceeds the largest.
    """
    relative = np.array([[max(_ROUNDINGS * t.eps / 2, _LEAST_TOLERANCE)] for t in types])
    flushed = torch.finfo(torch.float32).tiny
    underflow = np.array([[_ROUNDINGS * t.tiny * t.eps + flushed] for t in types])
    with np.errstate(all="ignore"):
        old, new = (np.c_[abs(rows).max(1), abs(rows[:, 2:])] for rows in (before, now))
        least = np.where(new > underflow, (new - underflow) / old / (1 + relative), 0.0).max(1)
        most = ((new + underflow) / old * (1 + relative)).min(1)
        signs = np.sign(before[:, 2:]) * np.sign(now[:, 2:])
    has_both_signs = (signs > 0).any(1) & (signs < 0).any(1)
    is_unexplained = has_both_signs | ~np.isfinite(old[:, 0]) | ~np.isfinite(least)
    bounds = np.where(is_unexplained, [[np.inf], [0.0]], [least, most])
    # An overflow reaches all ranks anyway, and a cleared gradient counts as none.
    says_nothing = ~np.isfinite(new[:, 0]) | ((new[:, 0] == 0) & np.isfinite(old[:, 0]))
    return np.where(says_nothing, [[0.0], [np.inf]], bounds)
