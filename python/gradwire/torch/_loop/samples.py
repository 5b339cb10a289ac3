"""Samples of weights and gradients, which show what a loop has done where no hook reports it.

They travel to the host in the background, and are read only after a cleared gradient.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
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

    def have_moved(self, parameters: Mapping[str, Any]) -> bool:
        before = self._before.tensors()
        now = self._read(parameters).tensors()
        return any(name in before and (before[name] != now[name]).any() for name in now)

    @_compat.no_grad
    def _read(self, parameters: Mapping[str, Any]) -> Readback[str]:
        length, samples = self._length, {}
        for name, values in zip(parameters, _compat.all_values(parameters.values()), strict=True):
            samples[name] = values if values.numel() <= length else values.as_strided([length], [1])
        return Readback(samples)


@_compat.no_grad
def sample_gradients(
    parameters: Mapping[int, Any], count: int
) -> Callable[[], dict[int, np.ndarray]]:
    """With these, the core tells whether a step includes means that the loop has cleared.

    count: of the parameters that have a state.
    """
    gradients = {t: grad for t, p in parameters.items() if (grad := p.grad) is not None}
    samples = dict(zip(gradients, _compat.all_values(gradients.values()), strict=True))
    for t, values in samples.items():
        if (stride := _core.sample_stride(size := values.numel(), count)) == 1:
            continue
        parameter = parameters[t]
        if not parameter.is_contiguous():  # The parameter's own order of elements saves a copy.
            axes = sorted(range(values.dim()), key=parameter.stride, reverse=True)
            values = values.permute(axes)
        samples[t] = values.contiguous().as_strided([(size - 1) // stride + 1], [stride])
    return partial(_arrays, Readback(samples))


def _arrays(samples: Readback[int]) -> dict[int, np.ndarray]:
    return {t: sample.float().numpy() for t, sample in samples.tensors().items()}
