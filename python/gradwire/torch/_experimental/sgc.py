"""Averages the parameters of replicas that a method (sgc) has let drift apart."""

from __future__ import annotations

from collections.abc import Mapping

import torch

from gradwire import _core
from gradwire.torch._comm.ranks import Ranks
from gradwire.torch._extension import Extension
from gradwire.torch._packing import pack, unpack

_BATCH_ELEMENTS = 2**24  # per all-reduce


class ReplicaAveraging(Extension):
    def __init__(self, state: _core.LossyState, peers: Ranks) -> None:
        self._state, self._peers = state, peers

    def end_step(
        self, parameters: Mapping[str, torch.Tensor], *, applied: bool, is_active: bool
    ) -> int:
        if not applied or self._state.step % self._state.resync_interval:
            return 0
        return _average(parameters, self._peers, is_active=is_active)


def _average(parameters: Mapping[str, torch.Tensor], peers: Ranks, *, is_active: bool) -> int:
    """Give all ranks the mean parameters of the active ones; return the bytes all-reduced.

    A rank that has run out of data under ``join`` has stale parameters and is not active.
    """
    active = int(peers.all_gather(torch.tensor([is_active], device="cpu")).sum())
    batches: list[list[torch.Tensor]] = []
    room = 0
    for _, parameter in sorted(parameters.items()):
        if not active or not parameter.requires_grad:
            continue
        parameter = parameter.data  # autograd must not see a write during its backward pass
        parameter = parameter.to_local() if hasattr(parameter, "to_local") else parameter
        if not batches or parameter.numel() > room or parameter.dtype != batches[-1][0].dtype:
            batches.append([])
            room = _BATCH_ELEMENTS
        batches[-1].append(parameter)
        room -= parameter.numel()
    size = 0
    for batch in batches:
        wide = torch.promote_types(batch[0].dtype, torch.float32)
        flat = pack(tensor.to("cpu", wide) for tensor in batch)
        peers.all_reduce(flat if is_active else flat.zero_())
        unpack(flat.div_(active), batch)
        size += flat.nbytes
    return size
