"""Collecting the ranks' states on rank 0 without passing through a device."""

from __future__ import annotations

import io
from typing import Any

import torch
import torch.distributed as dist

from gradwire.errors import TransportError
from gradwire.torch._comm.rendezvous import connect, first_line
from gradwire.torch._compat import group_timeout


def gather_states(own: dict[str, Any]) -> list[dict[str, Any]] | None:
    """All ranks' states on rank 0, None elsewhere. Raises TransportError.

    ``dist.gather_object`` on an NCCL group would put all of them into rank 0's device memory.
    """
    gloo, *_ = connect(dist.group.WORLD, group_timeout(dist.group.WORLD))
    try:
        if gloo.rank() == 0:
            states = [own, *(_receive(gloo, rank) for rank in range(1, gloo.size()))]
        else:
            states = None
            _send(gloo, own)
        gloo.barrier().wait()  # no rank closes a connection that still carries data
    except RuntimeError as error:
        raise TransportError(
            f"gathering the ranks' states for a checkpoint failed: {first_line(error)}"
        ) from error
    return states


def _send(gloo: dist.ProcessGroupGloo, state: dict[str, Any]) -> None:
    file = io.BytesIO()
    torch.save(state, file)
    data = torch.frombuffer(file.getbuffer(), dtype=torch.uint8)
    for message in (torch.tensor([data.numel()], device="cpu"), data):
        gloo.send([message], 0, 0).wait()


def _receive(gloo: dist.ProcessGroupGloo, rank: int) -> dict[str, Any]:
    size = torch.zeros(1, dtype=torch.int64, device="cpu")
    gloo.recv([size], rank, 0).wait()
    file = io.BytesIO(bytes(int(size)))
    gloo.recv([torch.frombuffer(file.getbuffer(), dtype=torch.uint8)], rank, 0).wait()
    state: dict[str, Any] = torch.load(file, "cpu", weights_only=True)
    return state
