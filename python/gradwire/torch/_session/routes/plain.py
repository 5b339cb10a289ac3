"""Uncompressed collectives on the user's own group, device and thread.

This is the only route under GRADWIRE_DISABLE. It also serves "none", casts, and "auto" while that
chooses one of them, so that NCCL stays NCCL.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

import torch
import torch.distributed as dist

from gradwire.errors import TransportError
from gradwire.torch import _compat
from gradwire.torch._comm.peers import CollectiveError, collective_errors
from gradwire.torch._comm.rendezvous import first_line
from gradwire.torch._comm.threads import Callback, protect_group
from gradwire.torch._layout import ALL_GATHER, ALL_REDUCE, REDUCE_SCATTER, Layout, is_exchanged
from gradwire.torch._session.agreements import Agreements
from gradwire.torch._session.context import Context
from gradwire.torch._session.supervisor import Job, Supervisor
from gradwire.torch._session.transfer import Average, Operands, Stage, Transfer
from gradwire.torch._session.user_group import as_bytes
from gradwire.torch.reference import reference_mean


class PlainRoute:
    def __init__(
        self,
        context: Context,
        supervisor: Supervisor | None = None,
        agreements: Agreements | None = None,
    ) -> None:
        """Without a supervisor, errors and time-outs are those of the user's backend."""
        self._context, self._supervisor, self._agreements = context, supervisor, agreements
        self._finish: Callable[[Transfer], None] = supervisor.finish if supervisor else Transfer.end
        self._lock = threading.Lock()
        self._streams: dict[torch.device, torch.Stream] = {}
        self._in_flight = 0
        self._when_idle: Job | None = None
        protect_group(self, context.group.parent)

    def takes(self, layout: Layout, operands: Operands) -> bool:
        return self._supervisor is None or not self._context.tuner.spec.method

    def start(self, transfer: Transfer, operands: Operands) -> None:
        if self._agreements is not None:
            self._agreements.require(transfer.layout)
        source = operands.source
        values = source() if callable(source) else source
        transfer.stage = Stage.EXCHANGING
        if transfer.layout.operation == ALL_REDUCE:
            self._all_reduce(transfer, values, operands.average)
            return
        group, rows = self._context.group, values.view(self._context.world, -1)
        if transfer.layout.operation == ALL_GATHER:
            rows.copy_(group.all_gather(rows[group.rank]))
            self._context.counters.add_plain(rows[0].nbytes, 0.0)
            self._context.count_ring(ALL_GATHER, rows[0].nbytes)
        else:  # An all-to-all sends as much as a reduce-scatter, and leaves the order to us.
            sent = group.moved(values)
            received = torch.empty_like(sent)
            dist.all_to_all_single(as_bytes(received), as_bytes(sent), group=group.parent)
            mean = reference_mean(received.chunk(group.world))
            assert operands.output is not None
            operands.output.copy_(mean if operands.average else mean.mul_(group.world))
            self._context.counters.add_plain(values.nbytes, 0.0)
            if (nodes := self._context.counted_nodes) is not None:
                self._context.counters.add_between_nodes(
                    rows[0].nbytes * (group.world - len(nodes.local)),
                    self._context.ring_bytes(REDUCE_SCATTER, values.nbytes),
                )
        self._finish(transfer)

    def once_idle(self, then: Job) -> None:
        """Call a function, on any thread, as soon as no all-reduce is in flight."""
        with self._lock:
            if self._in_flight:
                self._when_idle = then
                return
        then()

    def _all_reduce(self, transfer: Transfer, values: torch.Tensor, average: Average) -> None:
        context = self._context
        buffer = context.convert(transfer.layout, values)
        if callable(average):
            average(self._maximum).apply(buffer)
        with self._lock:
            self._in_flight += 1
        if not (size := size_of(buffer)):  # Gloo refuses an empty tensor.
            self._arrived(transfer, size)
            return
        count_all_reduce(context, buffer, values)
        begin = context.tuner.begin_span(buffer)
        lossy = context.lossy if transfer.layout.names and is_exchanged(buffer) else None
        # Under a loss scale, the loop skips a step whose means are not finite.
        is_checked = lossy and lossy.means.state.refuses_non_finite and not lossy.scale.is_in_use

        def summed(future: torch.futures.Future[list[torch.Tensor]]) -> None:
            """This may run on a thread of the backend, where no collective may start."""
            try:
                future.wait()  # It is complete, so only the current stream waits.
                if average is True:
                    buffer.div_(context.world)
                if buffer is not values:
                    values.copy_(buffer)
                if is_checked:
                    context.plain_means.note(transfer.layout, buffer)
                if begin is not None:
                    context.tuner.spans.add(begin)
                if _compat.has_streams(values):
                    transfer.written_by(torch.accelerator.current_stream(values.device))
            except RuntimeError as error:
                self._failed(transfer, first_line(error))
            else:
                transfer.is_timed_on_device = begin is not None
                self._arrived(transfer, size)

        with collective_errors():
            work = dist.all_reduce(buffer, group=context.group.parent, async_op=True)
        future = work.get_future()
        if _compat.has_streams(values) and future.done():
            # A callback would run on the next stream of PyTorch's pool, which may be the script's.
            if values.device not in self._streams:
                self._streams[values.device] = torch.Stream(values.device)
            with _compat.on_stream(self._streams[values.device]):
                summed(future)
        else:
            future.add_done_callback(Callback(summed))

    def _maximum(self, numbers: list[int]) -> list[int]:
        if self._supervisor is None:
            return self._context.group.maximum(numbers)
        gathered = self._supervisor.peers.all_gather(torch.tensor(numbers, device="cpu"))
        return list(gathered.amax(0).tolist())

    def _arrived(self, transfer: Transfer, size: int) -> None:
        self._context.counters.add_plain(size, self._context.note_time(transfer))
        with self._lock:
            self._in_flight -= 1
            then = None if self._in_flight else self._when_idle
            self._when_idle = self._when_idle if self._in_flight else None
        self._finish(transfer)
        if then is not None:
            then()

    def _failed(self, transfer: Transfer, reason: str) -> None:
        if self._supervisor is not None:
            self._supervisor.abort_later(transfer, CollectiveError(reason))
        else:
            transfer.end(TransportError(f"{transfer.where}: {reason}"))
            self._arrived(transfer, 0)


def count_all_reduce(context: Context, buffer: torch.Tensor, values: torch.Tensor) -> None:
    """Count what leaves the node of a buffer, which holds the values or their cast."""
    # Gloo sums sparse tensors by gathering all ranks' entries.
    operation = ALL_REDUCE if buffer.layout == torch.strided else ALL_GATHER
    context.count_ring(operation, size_of(buffer), size_of(values))


def size_of(buffer: torch.Tensor) -> int:
    """The bytes of a tensor. A sparse one is never empty, since other ranks may have entries."""
    is_dense = buffer.layout == torch.strided
    elements = buffer.numel() if is_dense else max(_compat.sparse_entries(buffer), 1)
    return int(elements * buffer.element_size())
