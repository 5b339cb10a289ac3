"""Gives all replicas of a stage the first one's buffers, as DDP does."""

from __future__ import annotations

from collections.abc import Mapping

import torch
import torch.distributed as dist

from gradwire import _core
from gradwire.errors import ArgumentError
from gradwire.torch._frontends.pipeline.plan import local
from gradwire.torch._session.user_group import as_bytes


def broadcast_buffers(buffers: Mapping[str, torch.Tensor], group: dist.ProcessGroup) -> None:
    """Send those that differ, so that constant ones cost nothing. Raises ArgumentError."""
    if not buffers:
        return
    copies = {name: local(buffer).contiguous() for name, buffer in buffers.items()}
    own = {
        name: (f"{tuple(values.shape)} in {values.dtype}", _digest(values))
        for name, values in copies.items()
    }
    replicas = [own] * group.size()
    dist.all_gather_object(replicas, own, group)
    for name in sorted({name for replica in replicas for name in replica}):
        found = {replica.get(name, ("missing", "")) for replica in replicas}
        if len(shapes := sorted({shape for shape, _ in found})) > 1:
            raise ArgumentError(
                f"replicas differ in buffer {name!r}: {' and '.join(shapes)}. Register a replica's "
                "own state with persistent=False"
            )
        if len(found) > 1:
            dist.broadcast(as_bytes(copies[name]), group=group, group_src=0)
            local(buffers[name]).copy_(copies[name])


def _digest(values: torch.Tensor) -> str:
    return _core.hash_text(as_bytes(values).numpy()) if values.numel() else ""
