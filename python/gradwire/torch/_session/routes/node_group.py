"""The links inside a node: its ranks sum and gather on the user's device backend, such as NCCL.

Each rank exchanges only its share, with the ranks at its own position in the other nodes. All
collectives here start on the caller's thread, so that every rank starts them in one order with its
other device collectives; NCCL could deadlock otherwise.
"""

from __future__ import annotations

import contextlib
import logging
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from gradwire.torch import _compat
from gradwire.torch._comm import script_end
from gradwire.torch._comm.gloo import abort_gloo
from gradwire.torch._comm.peers import CollectiveError, Peers
from gradwire.torch._comm.threads import within
from gradwire.torch._layout import ALL_GATHER, REDUCE_SCATTER, Layout

#: A rank's share, and what completes the operation once the share holds the exchange's result.
Share = tuple[torch.Tensor, Callable[[], None] | None]
_CLOSED = "the node's group has been closed"
#: A gather follows a copy from the device, so the device is then only a few kernels behind.
_PATIENCE_AFTER_FAILURE_S = 20.0
_SHUTDOWN_S, _POLL_S = 5.0, 0.001
_MOST_COPIED = 2**21  # elements
_logger = logging.getLogger("gradwire.torch")


class NodeGroup:
    def __init__(self, peers: Peers) -> None:
        nodes = peers.nodes
        self._rank, self._nodes, self._size = peers.rank, nodes, len(nodes.local)
        self._order = [rank for ranks in zip(*nodes.members, strict=True) for rank in ranks]
        self._peers, self._timeout = peers, peers.timeout
        # PyTorch's types of a process group and a backend lack the methods that are used here.
        self._group: Any = None
        self._backend: Any = None
        self._is_closed, self._closing, self._process = False, threading.RLock(), os.getpid()
        #: The device reaches these after the last gather, and after any last collective.
        self._gathered: torch.Event | None = None
        self._idle: torch.Event | None = None

    def connect(self, device: torch.device) -> None:
        peers, nodes, self._timeout = self._peers, self._nodes, self._peers.timeout
        store = dist.PrefixStore(f"node/{nodes.index}", peers.store)
        self._group, self._backend = _compat.group_like(
            peers.parent, device, store, nodes.position, self._size, peers.timeout
        )
        if self._is_closed:  # Another thread has aborted the session in the meantime.
            self.close(has_failed=True)
            raise CollectiveError(_CLOSED)
        # NCCL allocates its buffers in the first collective, and outside PyTorch's allocator.
        with self.queuing(torch.accelerator.current_stream(device), gathers=True):
            share = self._scatter(torch.zeros(self._size, device=device))
            self._group._allgather_base(share.new_empty(self._size), share).wait()

    @contextlib.contextmanager
    def queuing(self, stream: torch.Stream, *, gathers: bool) -> Iterator[None]:
        """Enclose collectives on this stream, so that ``close`` knows what is still queued."""
        self._idle = None
        yield
        self._idle = stream.record_event()
        if gathers:
            self._gathered = self._idle
        if self._is_closed:  # Another thread may have aborted them without seeing the event.
            raise CollectiveError(_CLOSED)

    def take(
        self,
        layout: Layout,
        source: torch.Tensor,
        parts: list[list[torch.Tensor]] | None,
        divisor: int,
    ) -> Share:
        """Sum over the node, after dividing by ``divisor``, and return this rank's share.

        parts: of a lossy all-reduce, the views of ``source`` that each rank of the node codes.
        These get the node's mean.
        """
        if parts is not None:
            return self._of_parameters(source, parts)
        self._prepare(source.device)
        if layout.operation == ALL_GATHER:
            return self._of_gather(source)
        if divisor != 1:
            source.mul_(1.0 / divisor)
        if layout.operation == REDUCE_SCATTER:
            rows = source.view(len(self._order), -1)
            return self._scatter(torch.cat([rows[rank] for rank in self._order])), None
        if padding := -len(source) % self._size:
            share = self._scatter(torch.cat([source, source.new_zeros(padding)]))
        else:
            share = source.view(self._size, -1)[self._nodes.position]
            self._group._reduce_scatter_base(share, source).wait()

        def gather() -> None:
            padded = source.new_empty(len(source) + padding) if padding else source
            self._group._allgather_base(padded, share).wait()
            if padding:
                source.copy_(padded[:-padding])

        return share, gather

    def average_in_place(
        self, source: torch.Tensor, parts: list[list[torch.Tensor]]
    ) -> Callable[[], None]:
        """Give each rank the node's mean in its own parts. The result hands those to the others."""
        self._prepare(source.device)
        source.mul_(1.0 / self._size)
        self._by_coder(parts, reduces=True)
        return partial(self._by_coder, parts, reduces=False)

    def _by_coder(self, parts: list[list[torch.Tensor]], *, reduces: bool) -> None:
        """Small parts share a collective, at the price of a copy."""
        collective = self._group.reduce if reduces else self._group.broadcast
        for position, own in enumerate(parts):
            receives = reduces == (position == self._nodes.position)
            for batch in _batches(own):
                sizes = [len(part) for part in batch]
                if len(batch) == 1:
                    collective(batch[0], position).wait()
                    continue
                flat = (
                    torch.cat(batch) if reduces or not receives else batch[0].new_empty(sum(sizes))
                )
                collective(flat, position).wait()
                if receives:
                    torch.split_with_sizes_copy(flat, sizes, out=batch)

    def _prepare(self, device: torch.device) -> None:
        if self._backend is None:
            if self._is_closed:  # No other rank would join a new group.
                raise CollectiveError(_CLOSED)
            self.connect(device)
        if self._timeout != (timeout := self._peers.timeout):
            _compat.set_backend_timeout(self._backend, timeout)
            self._timeout = timeout

    def close(self, *, has_failed: bool = False) -> None:
        """End the group once the device has gathered all results that the script was given.

        A step returns while its gathers are queued, and an abort would end them without an error.
        A rank that has failed or raised may be alone, so it waits only briefly.
        """
        if os.getpid() != self._process:  # A forked child must not touch the device.
            return
        has_failed |= sys.exc_info()[0] is not None or script_end.has_failed()
        patience_s = self._timeout.total_seconds()
        if has_failed:
            patience_s = min(patience_s, _PATIENCE_AFTER_FAILURE_S)
        self._is_closed = True
        with self._closing, contextlib.suppress(RuntimeError):
            backend, self._backend, self._group = self._backend, None, None
            if backend is None:
                return
            try:
                self._await_gathers(patience_s)
                if self._idle is not None and self._idle.query():
                    # Unlike an abort, this lets NCCL send what the other ranks still need. It may
                    # also wait for them, although they collect their garbage at other times.
                    with contextlib.suppress(TimeoutError):
                        within(_SHUTDOWN_S, backend.shutdown)
                    backend = None
            finally:
                if backend is not None and backend.name() == "gloo":
                    abort_gloo(backend)
                elif backend is not None:
                    # It waits for the device, where another group's kernel may be stuck.
                    with contextlib.suppress(TimeoutError):
                        within(_SHUTDOWN_S, backend.abort)

    def _await_gathers(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while self._gathered is not None and not self._gathered.query():
            if time.monotonic() > deadline:
                _logger.error(
                    "rank %d: the other ranks of its node have not completed the last exchange "
                    "within %g s, so its results and weights updated from them are not valid",
                    self._peers.job_ranks[self._rank],
                    seconds,
                )
                return
            time.sleep(_POLL_S)

    def _scatter(self, whole: torch.Tensor) -> torch.Tensor:
        share = whole.new_empty(len(whole) // self._size)
        self._group._reduce_scatter_base(share, whole).wait()
        return share

    def _of_gather(self, output: torch.Tensor) -> Share:
        world = len(self._order)
        share = output.new_empty(len(output) // self._size)
        share.view(self._nodes.count, -1)[self._nodes.index] = output.view(world, -1)[self._rank]

        def gather() -> None:
            rows = torch.empty_like(output).view(world, -1)
            self._group._allgather_base(rows.view(-1), share).wait()
            torch.cat([rows[self._order.index(rank)] for rank in range(world)], out=output)

        return share, gather

    def _of_parameters(self, source: torch.Tensor, parts: list[list[torch.Tensor]]) -> Share:
        """Shares consist of parameters, so they differ in length and may be empty."""
        hand_out, own = self.average_in_place(source, parts), parts[self._nodes.position]
        share = torch.cat([source[:0], *own])

        def gather() -> None:
            if own:
                torch.split_with_sizes_copy(share, [len(part) for part in own], out=own)
            hand_out()

        return share, gather


def _batches(parts: list[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    batch: list[torch.Tensor] = []
    size = 0
    for part in filter(len, parts):
        if batch and size + len(part) > _MOST_COPIED:
            yield batch
            batch, size = [], 0
        batch.append(part)
        size += len(part)
    if batch:
        yield batch
