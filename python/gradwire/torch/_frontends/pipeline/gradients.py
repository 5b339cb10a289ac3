"""Synchronizes parameter gradients after a step: between replicas, and between tied copies."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

import torch
import torch.distributed as dist

from gradwire.errors import ArgumentError
from gradwire.torch._comm import unequal_steps
from gradwire.torch._config.options import Arguments
from gradwire.torch._frontends.pipeline.buffers import broadcast_buffers
from gradwire.torch._frontends.pipeline.grid import Grid
from gradwire.torch._frontends.pipeline.plan import Plan, local
from gradwire.torch._frontends.pipeline.replicas import Replicas
from gradwire.torch._layout import BucketTensor, Layout, dtype_name
from gradwire.torch._loop.sums import note_sums
from gradwire.torch._session.joining import join
from gradwire.torch._session.session import Session
from gradwire.torch._stats import Counters


class Gradients:
    def __init__(
        self, plan: Plan, grid: Grid, replicate_group: Any, connections: int | None
    ) -> None:
        self._plan, self._grid, self._replicate_group = plan, grid, replicate_group
        self._parameters = {**plan.averaged, **plan.tied}
        self.replicas: Replicas | None = None
        self.embedding: Session | None = None
        if plan.averaged:
            tensors = {name: local(parameter) for name, parameter in plan.averaged.items()}
            self.replicas = Replicas(tensors, plan.replica_spec, replicate_group, connections)
        if plan.tied:
            arguments = Arguments(
                "lossless",
                exchange="two_shot",
                timeout=grid.peers.timeout.total_seconds(),
                connections=connections,
            )
            joined = join(grid.subgroup(plan.tied_ranks), arguments, ", for tied parameters")
            self.embedding = Session(*joined, Counters(), is_private=True)
        self._broadcast_weights(replicate_group)

    def _broadcast_weights(self, replicate_group: Any) -> None:
        if self._grid.replica_count > 1:
            for tensor in map(local, self._plan.parameters.values()):
                dist.broadcast(values := tensor.contiguous(), group=replicate_group, group_src=0)
                tensor.copy_(values)
            broadcast_buffers(self._plan.buffers(), replicate_group)
        if self.embedding is not None:
            copies = [local(parameter) for parameter in self._plan.tied.values()]
            self.embedding.broadcast("the tied parameter", copies[:1])
            for copy in copies[1:]:
                copy.copy_(copies[0])

    @contextlib.contextmanager
    def accumulating(self, divisor: int) -> Iterator[None]:
        """Set earlier gradients aside during a step, so that each is synchronized only once.

        divisor: by which the schedule would have divided them.
        """
        if thawed := [name for name, p in self._plan.frozen.items() if p.requires_grad]:
            raise ArgumentError(
                f"parameter {thawed[0]!r} was frozen when attach_pipeline was called; close the "
                "state and attach again after unfreezing"
            )
        earlier = {p: p.grad for p in self._parameters.values() if p.grad is not None}
        for parameter in earlier:
            parameter.grad = None
        try:
            yield
            for parameter, gradient in earlier.items():
                gradient.div_(divisor)
                if parameter.grad is not None:
                    gradient.add_(parameter.grad)
        finally:
            for parameter, gradient in earlier.items():
                parameter.grad = gradient
        note_sums(self._parameters.values())

    def synchronize(self, step: int) -> None:
        """Returns only if the step has succeeded on all ranks."""
        unused = {name for name, p in self._parameters.items() if p.grad is None}
        for p in self._parameters.values():
            if p.grad is None or p.grad.is_sparse:
                p.grad = torch.zeros_like(p) if p.grad is None else p.grad.to_dense()
        gradients = {name: local(p.grad) for name, p in self._parameters.items()}
        with self._summing_tied(gradients):
            if self.replicas is not None:
                self.replicas.average(gradients)
        if self._grid.replica_count > 1:
            broadcast_buffers(self._plan.buffers(), self._replicate_group)
        for name in self._unused_everywhere(unused, step):
            parameter = self._parameters[name]
            if not (parameter.requires_grad and gradients[name].any()):  # else it has a residual
                parameter.grad = None

    @contextlib.contextmanager
    def _summing_tied(self, gradients: Mapping[str, Any]) -> Iterator[None]:
        """Fused embedding synchronization: one all-reduce over all copies in all replicas."""
        if self.embedding is None:
            yield
            return
        copies = [gradients[name] for name in self._plan.tied]
        total = sum(copies[1:], copies[0]).contiguous().div_(self._grid.replica_count)
        layout = Layout(0, dtype_name(total.dtype), (BucketTensor((total.numel(),)),))
        transfer = self.embedding.start(layout, total.view(-1))
        yield
        self.embedding.wait(transfer)
        for copy in copies:
            copy.copy_(total)

    def _unused_everywhere(self, unused: set[str], step: int) -> list[str]:
        slots = self._plan.slots
        used = sum({1 << slots[name] for name in self._parameters if name not in unused})
        # A bit is set in both the count and its complement only if the ranks' counts differ.
        status = used << 64 | (~step % 2**32) << 32 | step % 2**32
        message = bytearray(status.to_bytes(len(slots) // 8 + 9, "little"))
        self._grid.peers.all_reduce(torch.frombuffer(message, dtype=torch.uint8), dist.ReduceOp.BOR)
        joined = int.from_bytes(message, "little")
        if joined % 2**64 != status % 2**64:
            found = f"this rank is at step {step} and another is not"
            raise ArgumentError(unequal_steps.explain(found, unequal_steps.EARLIER))
        return [name for name in unused if not joined >> (64 + slots[name]) & 1]

    def close(self) -> None:
        if self.replicas is not None:
            self.replicas.session.close()
        if self.embedding is not None:
            self.embedding.close()
