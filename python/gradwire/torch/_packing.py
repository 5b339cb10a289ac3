"""Packs several tensors into the one flat buffer that a collective takes, and unpacks them."""

from __future__ import annotations

from collections.abc import Collection, Iterable

import torch


def pack(tensors: Iterable[torch.Tensor]) -> torch.Tensor:
    """Copy the elements of at least one tensor into a flat buffer, each in row-major order."""
    return torch.cat([tensor.reshape(-1) for tensor in tensors])


def views(flat: torch.Tensor, tensors: Collection[torch.Tensor]) -> list[torch.Tensor]:
    """Return the part of a packed buffer that belongs to each tensor, in that tensor's shape."""
    parts = flat.split([tensor.numel() for tensor in tensors]) if tensors else ()
    return [part.view(tensor.shape) for part, tensor in zip(parts, tensors, strict=True)]


def unpack(flat: torch.Tensor, tensors: Collection[torch.Tensor]) -> None:
    """Overwrite tensors by their parts of a packed buffer."""
    for tensor, part in zip(tensors, views(flat, tensors), strict=True):
        tensor.copy_(part)
