"""The small collectives of ``Peers`` on the user's own process group, for GRADWIRE_DISABLE."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist

from gradwire.torch import _compat
from gradwire.torch._comm.agreement import Difference, first_difference
from gradwire.torch._layout import Operator


class UserGroup:
    """Tensors are moved to a device that the group takes, and back."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        self.parent, self.rank, self.world = group, group.rank(), group.size()
        self.device = torch.device("cpu")  #: of the model

    def moved(self, tensor: torch.Tensor) -> torch.Tensor:
        device = self.device if tensor.is_cpu else tensor.device
        return tensor.to(_compat.collective_device(self.parent, device))

    def all_gather(self, tensor: torch.Tensor) -> torch.Tensor:
        own = self.moved(tensor)
        grid = own.new_empty((self.world, *own.shape))
        if own.numel():
            dist.all_gather([as_bytes(row) for row in grid], as_bytes(own), self.parent)
        return grid.to(tensor.device)

    def broadcast(self, tensor: torch.Tensor) -> None:
        dist.broadcast(own := self.moved(tensor), dist.get_global_rank(self.parent, 0), self.parent)
        tensor.copy_(own)

    def all_reduce(self, tensor: torch.Tensor, op: Operator = dist.ReduceOp.SUM) -> None:
        dist.all_reduce(own := self.moved(tensor), op, self.parent)
        tensor.copy_(own)

    def maximum(self, numbers: Sequence[int]) -> list[int]:
        values = torch.tensor(numbers, dtype=torch.int64, device="cpu")
        self.all_reduce(values, dist.ReduceOp.MAX)
        return list(values.tolist())

    def compare(self, lines: Sequence[str]) -> Difference | None:
        return first_difference(self.all_gather, lines, dist.get_process_group_ranks(self.parent))


def as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.view(-1).view(torch.uint8)
