"""Reading numbers from a device without making the training loop wait for it."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import torch

from gradwire.torch import _compat


class Readback[Key]:
    """The copy begins at once, and has usually arrived long before the next step reads it."""

    def __init__(self, tensors: Mapping[Key, torch.Tensor]) -> None:
        self._keys = list(tensors)
        self._parts: list[tuple[dict[Key, int], torch.Tensor]] = []
        self._copied: list[torch.Event] = []
        for group in by_kind(tensors):  # CUDA would concatenate different dtypes one by one.
            values = _compat.concatenate(list(group.values()))
            sizes = {key: tensor.numel() for key, tensor in group.items()}
            self._parts.append((sizes, values.to("cpu", non_blocking=True)))
            if _compat.has_streams(values):
                stream = torch.accelerator.current_stream(values.device)
                self._copied.append(_compat.sleeping_event(stream))

    @property
    def last_copy(self) -> torch.Event | None:
        """The event that follows the last copy, or None if nothing comes from a device."""
        return self._copied[-1] if self._copied else None

    def numbers(self) -> dict[Key, float]:
        """Each tensor must have one element."""
        found: dict[Key, float] = {}
        for sizes, values in self._arrived():
            found.update(zip(sizes, values.tolist(), strict=True))
        return {key: found[key] for key in self._keys}

    def tensors(self) -> dict[Key, torch.Tensor]:
        found: dict[Key, torch.Tensor] = {}
        for sizes, values in self._arrived():
            found.update(zip(sizes, values.split([*sizes.values()]), strict=True))
        return found

    def _arrived(self) -> list[tuple[dict[Key, int], torch.Tensor]]:
        for event in self._copied:
            if not event.query():
                event.synchronize()
        return self._parts


class Norms[Key]:
    """The norms of some gradients, on their way to the host."""

    @_compat.no_grad
    def __init__(self, gradients: Mapping[Key, torch.Tensor], divisor: Any) -> None:
        """divisor: a number, a tensor or None."""
        values = dict(zip(gradients, _compat.all_values(gradients.values()), strict=True))
        norms: dict[Key, torch.Tensor] = {}
        for group in by_kind(values):
            tensors = list(group.values())
            # bfloat16 has the range of float32 and is summed in it; asking for that would copy it.
            dtype = torch.float32 if tensors[0].dtype == torch.float16 else None
            norms.update(zip(group, _compat.norms(tensors, dtype), strict=True))
        self._norms = Readback({name: norms[name] for name in gradients})
        self._given_divisor = 1.0 if divisor is None or torch.is_tensor(divisor) else divisor
        self._divisor = Readback({"divisor": divisor} if torch.is_tensor(divisor) else {})

    @property
    def last_copy(self) -> torch.Event | None:
        return self._divisor.last_copy or self._norms.last_copy

    def numbers(self) -> dict[Key, float]:
        divisor = self._divisor.numbers().get("divisor", self._given_divisor) or math.nan
        return {name: norm / divisor for name, norm in self._norms.numbers().items()}


def by_kind[Key](tensors: Mapping[Key, torch.Tensor]) -> list[dict[Key, torch.Tensor]]:
    """Group tensors by their device and dtype, since one kernel serves only one of each."""
    groups: dict[object, dict[Key, torch.Tensor]] = defaultdict(dict)
    for key, tensor in tensors.items():
        groups[tensor.device, tensor.dtype][key] = tensor
    return list(groups.values())
