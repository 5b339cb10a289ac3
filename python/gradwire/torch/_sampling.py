"""Reads a few elements of a tensor, to notice cheaply that something has changed it."""

from __future__ import annotations

import torch

_COUNT = 64
_STRIDE = 2654435761  # a large prime, so that the positions follow neither rows nor columns


class Sampler:
    """Takes the same positions from all tensors of one size, and never waits for a device."""

    def __init__(self) -> None:
        self._positions: dict[tuple[int, torch.device], torch.Tensor] = {}

    def __call__(self, values: torch.Tensor) -> torch.Tensor:
        """Return a fixed number of elements of a dense tensor that has at least one."""
        size, device = key = values.numel(), values.device
        if key not in self._positions:
            self._positions[key] = torch.arange(_COUNT, device=device) * _STRIDE % size
        return values.take(self._positions[key])
