"""Reading numbers from a device without making the training loop wait for it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Generic, TypeVar

import torch

from gradwire.torch import _compat

Key = TypeVar("Key")


class Readback(Generic[Key]):
    """The copy begins at once, and has arrived long before the next step reads it."""

    def __init__(self, tensors: Mapping[Key, torch.Tensor]) -> None:
        self._sizes = {key: tensor.numel() for key, tensor in tensors.items()}
        device = next((tensor.device for tensor in tensors.values()), torch.device("cpu"))
        parts = [tensor.to(device).view(-1) for tensor in tensors.values()]
        values = torch.cat([torch.empty(0, dtype=torch.float32, device=device), *parts])
        self._host, self._copied = values.to("cpu", non_blocking=True), None
        if _compat.has_streams(values):
            self._copied = torch.accelerator.current_stream(device).record_event()

    def numbers(self) -> dict[Key, float]:
        return dict(zip(self._sizes, self._arrived().tolist(), strict=True))

    def tensors(self) -> dict[Key, torch.Tensor]:
        return dict(zip(self._sizes, self._arrived().split([*self._sizes.values()]), strict=False))

    def _arrived(self) -> torch.Tensor:
        if self._copied is not None and not self._copied.query():
            self._copied.synchronize()
        return self._host


def norms_of(gradients: Mapping[str, torch.Tensor], divisor: Any) -> dict[str, torch.Tensor]:
    """divisor: a number, a tensor or None."""
    norms = {}
    for name, gradient in gradients.items():
        # bfloat16 has the range of float32 and is summed in it; asking for that would copy it.
        dtype = torch.float32 if gradient.dtype == torch.float16 else None
        norm = torch.linalg.vector_norm(_compat.values_of(gradient), dtype=dtype)
        norms[name] = norm if divisor is None else norm / divisor
    return norms
