"""Samples of weights and gradients, which show what a loop has done where no hook reports it.

They travel to the host in the background, and are read only after a cleared gradient.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from gradwire import _core
from gradwire.torch import _compat
from gradwire.torch._lossy.readback import Readback

_WEIGHTS = 2**18  # elements of a model that are compared
_LEAST_WEIGHTS = 1024  # elements of a parameter that are compared


class WeightSamples:
    """PyTorch's version counters miss fused and sharded steps, so values are compared."""

    def __init__(self, parameters: Mapping[str, Any]) -> None:
        trained = {name: p for name, p in parameters.items() if p.requires_grad}
        self._length = max(_WEIGHTS // max(len(trained), 1), _LEAST_WEIGHTS)
        self._before = self._read(trained)

    def moved(self, parameters: Mapping[str, Any]) -> set[str]:
        """Return those of the parameters whose samples have changed."""
        before = self._before.tensors()
        now = self._read(parameters).tensors()
        return {name for name in now if name in before and (before[name] != now[name]).any()}

    @_compat.no_grad
    def _read(self, parameters: Mapping[str, Any]) -> Readback[str]:
        length, samples = self._length, {}
        for name, values in zip(parameters, _compat.all_values(parameters.values()), strict=True):
            samples[name] = values if values.numel() <= length else values.as_strided([length], [1])
        return Readback(samples)


class GradientSamples:
    """With these, the core tells whether a step includes means that the loop has cleared."""

    def __init__(self, loop: _core.Loop, parameter_count: int) -> None:
        self._loop, self._count = loop, parameter_count
        self._last: Readback[int] = Readback({})
        self._gone: set[int] = set()  # The loop has cleared what ``_last`` has of these.
        self._steps: list[Readback[int]] = []

    def note_pass(self, parameters: Mapping[int, Any]) -> None:
        """Call it once the means are in ``.grad``."""
        self._last, self._gone = self._sample(parameters), set()

    def note_cleared(self, numbers: list[int]) -> None:
        last = _arrays(self._last) if numbers else {}
        for t in (last.keys() & numbers) - self._gone:
            self._loop.note_cleared(t, last[t])
        self._gone.update(numbers)

    def note_step(self, parameters: Mapping[int, Any]) -> None:
        """Take those of an optimizer's parameters whose gradients have been cleared."""
        if parameters:
            self._steps.append(self._sample(parameters))

    def read_steps(self) -> None:
        """Call it before the next ``note_pass``."""
        steps, self._steps = self._steps, []
        last = (
            {t: a for t, a in _arrays(self._last).items() if t not in self._gone} if steps else {}
        )
        for step in steps:
            self._loop.note_sums([(t, a, last.get(t, a[:0])) for t, a in _arrays(step).items()])

    @_compat.no_grad
    def _sample(self, parameters: Mapping[int, Any]) -> Readback[int]:
        gradients = {t: grad for t, p in parameters.items() if (grad := p.grad) is not None}
        samples = dict(zip(gradients, _compat.all_values(gradients.values()), strict=True))
        for t, values in samples.items():
            if (stride := _core.sample_stride(count := values.numel(), self._count)) == 1:
                continue
            parameter = parameters[t]
            if not parameter.is_contiguous():  # The parameter's own order of elements saves a copy.
                axes = sorted(range(values.dim()), key=parameter.stride, reverse=True)
                values = values.permute(axes)
            samples[t] = values.contiguous().as_strided([(count - 1) // stride + 1], [stride])
        return Readback(samples)


def _arrays(samples: Readback[int]) -> dict[int, np.ndarray]:
    return {t: sample.float().numpy() for t, sample in samples.tensors().items()}
