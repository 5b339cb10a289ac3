"""Samples of weights, which show what a loop has done where no hook reports it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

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

    def _read(self, parameters: Mapping[str, Any]) -> Readback[str]:
        samples = {}
        for name, parameter in parameters.items():
            values = _compat.values_of(parameter)
            samples[name] = values.as_strided([min(values.numel(), self._length)], [1])
        return Readback(samples)
