"""What a lossy method and its buckets need of the ranks around them."""

from __future__ import annotations

from typing import Protocol

import torch

from gradwire.torch._comm.nodes import Nodes


class Ranks(Protocol):
    """``Peers`` describes these. ``compare`` has them within one process."""

    rank: int
    world: int
    nodes: Nodes

    def all_reduce(self, tensor: torch.Tensor) -> None: ...
    def broadcast(self, tensor: torch.Tensor) -> None: ...
    def all_gather(self, tensor: torch.Tensor) -> torch.Tensor: ...
    def take_wait_s(self) -> float: ...
