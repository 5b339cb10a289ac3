"""The ranks of ``compare``, and their collectives, which are between threads."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence

import torch

from gradwire.torch._comm.nodes import Nodes
from gradwire.torch._comm.threads import Worker
from gradwire.torch.reference import gloo_sum


class LogicalRanks:
    def __init__(self, nodes: Sequence[int]) -> None:
        self.members = [LogicalRank(self, Nodes(nodes, r), r) for r in range(len(nodes))]
        self.are_running = False
        self._barrier = threading.Barrier(len(nodes))
        self._posted: dict[int, object] = {}
        self._workers = [Worker("gradwire-rank") for _ in nodes]

    def run(self, call: Callable[[LogicalRank], object]) -> float:
        """Call it for all ranks at once, and return the bytes that they have sent together."""

        def on(rank: LogicalRank) -> None:
            rank.sent = 0
            try:
                call(rank)
            except BaseException:
                self._barrier.abort()
                raise

        self.are_running = True
        tasks = [self._workers[member.rank].submit(on, member) for member in self.members]
        errors = [error for task in tasks if (error := task.exception())]
        self.are_running = False
        if errors:
            raise min(errors, key=lambda error: isinstance(error, threading.BrokenBarrierError))
        return sum(rank.sent for rank in self.members)

    def meet[Own, Result](self, rank: int, own: Own, read: Callable[[list[Own]], Result]) -> Result:
        """Read what all ranks have brought, which none of them changes meanwhile."""
        self._posted[rank] = own
        self._barrier.wait()
        result = read([self._posted[r] for r in range(len(self.members))])  # type: ignore[misc]
        self._barrier.wait()
        del self._posted[rank]
        return result

    def close(self) -> None:
        self._barrier.abort()
        for worker in self._workers:
            worker.close()


class LogicalRank:
    def __init__(self, ranks: LogicalRanks, nodes: Nodes, rank: int) -> None:
        self.rank, self.world, self.nodes = rank, len(nodes.numbers), nodes
        self.sent = 0.0
        self._ranks = ranks

    def maximum(self, numbers: Sequence[int]) -> list[int]:
        """Outside ``run`` the ranks take turns, and so must have equal numbers."""
        if not self._ranks.are_running:
            return list(numbers)
        return self._ranks.meet(self.rank, numbers, lambda each: list(map(max, *each)))

    def all_reduce(self, tensor: torch.Tensor) -> None:
        tensor.copy_(self._ranks.meet(self.rank, tensor, gloo_sum))
        self.sent += tensor.nbytes * 2 * (self.world - 1) / self.world

    def broadcast(self, tensor: torch.Tensor) -> None:
        tensor.copy_(self._ranks.meet(self.rank, tensor, lambda each: each[0].clone()))
        self.sent += tensor.nbytes if self.rank else 0

    def all_gather(self, tensor: torch.Tensor) -> torch.Tensor:
        return self._ranks.meet(self.rank, tensor, torch.stack)

    def all_to_all(
        self, output: torch.Tensor, rows: torch.Tensor, _receives: list[int], sends: list[int]
    ) -> None:
        def read(each: list[tuple[torch.Tensor, ...]]) -> None:
            torch.cat([parts[self.rank] for parts in each], out=output)

        self._ranks.meet(self.rank, rows.split(sends), read)
        self.sent += (len(rows) - sends[self.rank]) * rows[0].nbytes

    def take_wait_s(self) -> float:
        return 0.0
