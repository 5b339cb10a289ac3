"""`blockwise` on the logical ranks of the study, two nodes of two, as FSDP2 and HSDP apply it."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import torch
from gradwire.torch._blockwise import Blockwise
from gradwire.torch._blockwise.route import Hop
from gradwire.torch._comm.nodes import Nodes
from gradwire.torch._config.spec import parse_spec

from bench.methods.ranks import Dense, Shapes

LAYOUTS = {"fsdp2": [0, 0, 1, 1], "hsdp": [0, 1]}  #: the nodes of the ranks that quantize


class _Rank(Blockwise):
    """Its all-to-alls are between threads."""

    def __init__(self, bits: int, rank: int, owner: Sharded) -> None:
        group = SimpleNamespace(rank=lambda: rank, size=lambda: len(owner.nodes))
        super().__init__(bits, group, Nodes(owner.nodes, rank))
        self._owner = owner

    def _move(self, rows: torch.Tensor, hop: Hop) -> torch.Tensor:
        owner = self._owner
        owner.posted[self._rank] = rows.split(hop.sends)
        owner.sent[self._rank] += (len(rows) - hop.sends[self._rank]) * rows[0].nbytes
        owner.barrier.wait()
        received = torch.cat([parts[self._rank] for parts in owner.posted])
        owner.barrier.wait()
        return received


class Sharded(Dense):
    """For a spec such as "fsdp2:blockwise(bits=4)". Only the quantized bytes are counted."""

    def __init__(self, shapes: Shapes, ranks: int, spec: str) -> None:
        super().__init__(shapes, ranks)
        layout, _, method = spec.partition(":")
        self.nodes, bits = LAYOUTS[layout], parse_spec(method).bits
        world = len(self.nodes)
        self.barrier = threading.Barrier(world, timeout=600)
        self.posted: list[tuple[torch.Tensor, ...]] = [()] * world
        self.sent = [0] * world
        self._ranks = [_Rank(bits, rank, self) for rank in range(world)]
        self._pool, self._step = ThreadPoolExecutor(world), 0

    def reduce(self, gradients: torch.Tensor, momentum: float) -> float:
        self._step, self.sent = self._step + 1, [0] * len(self.nodes)
        if len(self.nodes) == self.ranks:
            shards = torch.stack(list(self._pool.map(self._scatter, self._ranks, gradients)))
            parts = shards.split([size // self.ranks for size in self.sizes], 1)
            torch.cat([part.flatten() for part in parts], out=gradients[0])
        else:
            means = gradients.unflatten(0, (len(self.nodes), -1)).mean(1)
            list(self._pool.map(self._average, self._ranks, means))
            gradients[0] = means[0]
        return sum(self.sent) / self.ranks

    def _scatter(self, rank: _Rank, gradient: torch.Tensor) -> torch.Tensor:
        source = torch.cat([part.view(self.ranks, -1) for part in gradient.split(self.sizes)], 1)
        shard, sizes = torch.empty_like(source[0]), [size // self.ranks for size in self.sizes]
        rank.reduce_scatter(shard, source, seed=(self._step,), average=True, sizes=sizes)
        return shard

    def _average(self, rank: _Rank, mean: torch.Tensor) -> None:
        halves = [size // 2 for size in self.sizes for _ in range(2)]
        rank.all_reduce(mean, seed=(self._step,), average=True, sizes=halves)
