"""Compressed exchanges on the communication thread, over gradwire's own connections.

``start`` runs on the caller's thread. The transfer then passes ``_prepare``, ``_exchange``,
``_send`` and ``_deliver`` on the communication thread. A lossy all-reduce on a device shares only
``_send``; ``streaming.py`` has the rest of its path.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch

from gradwire import _core
from gradwire.errors import GradwireError
from gradwire.torch import _compat
from gradwire.torch._comm.failures import kind_of
from gradwire.torch._layout import ALL_GATHER, ALL_REDUCE, REDUCE_SCATTER, Layout, is_exchanged
from gradwire.torch._lossy.bucketing import PendingMean
from gradwire.torch._session.agreements import Agreements
from gradwire.torch._session.context import Context
from gradwire.torch._session.routes.plain import count_all_reduce, size_of
from gradwire.torch._session.routes.streaming import StreamedMean
from gradwire.torch._session.step import Step
from gradwire.torch._session.supervisor import Job, Supervisor
from gradwire.torch._session.transfer import Average, Operands, Scale, Stage, Transfer
from gradwire.torch._stats import with_half_the_original


@dataclass
class _Buffers:
    """A transfer's values on the communication thread."""

    host: torch.Tensor  #: the source, or its copy in host memory
    wire: torch.Tensor  #: the same in the dtype that travels, which the exchange overwrites
    output: torch.Tensor
    scale: Scale | None = None  #: to apply before summing
    divides_sum: bool = False


class HostRoute:
    def __init__(
        self, context: Context, supervisor: Supervisor, agreements: Agreements, step: Step
    ) -> None:
        self._context, self._supervisor, self._agreements = context, supervisor, agreements
        self._peers, self._engine = supervisor.peers, supervisor.engine
        self._step, self.buckets = step, step.buckets
        self._running: set[Layout] = set()

    # --- on the caller's thread -------------------------------------------------------------------

    def takes(self, layout: Layout, operands: Operands) -> bool:
        return True

    def _streams(self, layout: Layout, source: torch.Tensor) -> bool:
        lossy = self._context.lossy
        if lossy is None or not layout.names or layout.operation != ALL_REDUCE:
            return False
        if lossy.needs_whole_buckets:
            return False
        # A node that has not summed on its devices does so on the host, in place.
        is_by_node = lossy.means.tensors.local_group is not None
        return layout.is_split or (_compat.has_streams(source) and not is_by_node)

    def start(self, transfer: Transfer, operands: Operands) -> None:
        layout, supervisor, step = transfer.layout, self._supervisor, self._step
        step.note_exchange(transfer)
        self._agreements.queue(layout)
        copied, source = None, operands.source
        if not callable(source) and self._streams(layout, source):
            transfer.is_scattered = operands.shards is not None
            StreamedMean(self._context, supervisor, transfer, operands, step.lossy_pass).start(
                source,
                partial(self._begin_stream, transfer, operands.average),
                partial(self._send_bucket, transfer, layout, source.nbytes),
            )
            return
        if not callable(source):
            operands.output = source if operands.output is None else operands.output
            if not source.is_cpu:
                own = self._shard(layout, source) if layout.operation == ALL_GATHER else slice(None)
                operands.source, copied = supervisor.staging.fetch(source, own)
        supervisor.submit(transfer, partial(self._prepare, transfer, operands), copied)

    def start_gossip(
        self,
        transfer: Transfer,
        gossip: _core.Gossip,
        source: torch.Tensor,
        read: Callable[[torch.Tensor], torch.Tensor],
    ) -> None:
        host, copied = self._supervisor.staging.fetch(source, slice(None))

        def run() -> None:
            buffers = _Buffers(host, read(host), source)
            exchange = gossip.round(buffers.wire.numpy(), self._context.options.link.bytes_per_s)
            deliver = partial(self._deliver, transfer, buffers)
            self._send(transfer, exchange, buffers.wire.nbytes, ["gossip"], deliver)

        self._supervisor.submit(transfer, run, copied)

    def forget(self, layout: Layout) -> None:
        def job() -> None:
            with contextlib.suppress(Exception):  # It has failed the exchanges already.
                self._engine.drain()
            self.buckets.forget(layout)

        self._supervisor.staging.submit(job)

    # --- on the communication thread --------------------------------------------------------------

    def _begin(self, transfer: Transfer, average: Average) -> Scale | None:
        self._peers.last_progress = time.monotonic()
        if transfer.stage is Stage.STAGING:
            transfer.began = self._peers.last_progress
        transfer.stage = Stage.EXCHANGING
        if callable(average):
            return average(self._engine.maximum)
        # Lossy exchanges give means.
        return Scale(self._context.world if average else 1) if transfer.layout.names else None

    def _begin_stream(self, transfer: Transfer, average: Average) -> float:
        """Return the factor that the mean is to be multiplied by."""
        scale = self._begin(transfer, average)
        assert scale is not None
        if transfer.layout in self._running:
            self._engine.drain()
        return float(self._context.world / scale.divisor)

    def _prepare(self, transfer: Transfer, operands: Operands) -> None:
        """Bring the values into the form that travels, and choose what sums them."""
        context, layout = self._context, transfer.layout
        source, average = operands.source, operands.average
        scale = self._begin(transfer, average)
        host = source() if callable(source) else source
        host = host.detach() if host.requires_grad else host  # A sparse tensor must stay itself.
        wire = context.convert(layout, host)
        assert operands.output is not None
        buffers = _Buffers(host, wire, operands.output, scale, scale is None and bool(average))
        deliver = partial(self._deliver, transfer, buffers)
        if layout.names and context.lossy is not None:
            exchange = partial(self._exchange, transfer, buffers)
            self._step.lossy_pass().reduce(PendingMean(layout, wire, deliver), exchange)
        elif context.tuner.spec.method and is_exchanged(wire):
            self._exchange(transfer, buffers, layout, wire, deliver)
        else:
            self._engine.drain()
            if scale is not None:
                scale.apply(wire)
            if size := size_of(wire):
                count_all_reduce(context, wire, host)
                self._peers.all_reduce(wire)
            context.counters.add_plain(size, self._peers.take_wait_s())
            deliver()

    def _exchange(
        self, transfer: Transfer, buffers: _Buffers, layout: Layout, bucket: torch.Tensor, done: Job
    ) -> None:
        """Sum a bucket in place. Error feedback may have regrouped or converted the transfer's."""
        context, lossy = self._context, self._context.lossy if layout.names else None
        if layout in self._running:  # A bucket carries one exchange at a time.
            self._engine.drain()
        averages, factor = self._scale(buffers.scale, layout, bucket)
        data, step = bucket.view(torch.uint8).numpy(), context.step % 2**32
        if lossy is not None:
            exchange = lossy.means.buckets.exchange(layout, data, step)
        else:
            exchange = self.buckets.exchange(layout, data, step, context.tuner.spec, averages)

        def finish() -> None:
            if lossy is not None and layout.operation == ALL_REDUCE:
                lossy.means.buckets.note_norms(layout, factor)
            if factor != 1.0:
                bucket.mul_(factor)
            done()

        size = bucket.numel() * buffers.host.element_size()
        self._send_bucket(transfer, layout, size, exchange, finish)

    def _send_bucket(
        self, transfer: Transfer, layout: Layout, size: int, exchange: _core.Exchange, then: Job
    ) -> None:
        context, nodes = self._context, self._peers.nodes
        if layout.is_split:
            size *= len(nodes.local)  # A ring would carry the whole bucket.
        if layout.is_split and not layout.is_by_parameter:  # Otherwise the bucket knows the nodes.
            exchange = _core.among_nodes(exchange, nodes.numbers, context.rank)
        if (error := self._supervisor.error) is not None:
            exchange.cancel(kind_of(error), str(error))

        def finish() -> None:
            self._running.discard(layout)
            then()

        self._running.add(layout)
        self._send(transfer, exchange, size, context.options.labels(), finish)

    def _scale(
        self, scale: Scale | None, layout: Layout, values: torch.Tensor
    ) -> tuple[bool, float]:
        """Return whether the exchange is to divide by the world size, and a factor for its result.

        Where neither gives the bits that the front end expects, the values are scaled here.
        """
        options, world = self._context.options, self._context.world
        if scale is None:
            return False, 1.0
        if layout.is_split:  # The node's sum has been divided on the device.
            return False, world / scale.divisor
        if options.order != "gloo":
            # In float16, a node's sum could overflow where the mean does not.
            if options.is_hierarchical and values.dtype == torch.float16 and not layout.names:
                values.mul_(1.0 / world)
                return False, world / scale.divisor
            return True, world / scale.divisor
        if scale.function is not None or scale.divisor != world:
            scale.apply(values)
            return False, 1.0
        return True, 1.0

    def _send(
        self, transfer: Transfer, exchange: _core.Exchange, size: int, labels: list[str], then: Job
    ) -> None:
        """Put an exchange of ``size`` uncompressed bytes in flight, and check its result."""
        supervisor, nodes, layout = self._supervisor, self._peers.nodes, transfer.layout

        def exchanged(broken: Exception | None) -> None:
            if isinstance(broken, GradwireError):
                broken = type(broken)(f"{transfer.where}: {broken}")
            if broken is not None:
                supervisor.abort(broken, transfer.where)
                return
            counted, phases = exchange.stats(), 2 if layout.operation == ALL_REDUCE else 1
            if layout.replaces_reduce_scatter:
                counted, phases = with_half_the_original(counted), 1
            backward = self._step.backward if layout.names else None
            if backward is not None and backward.widens(layout):
                counted = with_half_the_original(counted)
            ring_bytes = nodes.ring_bytes(size, phases)
            self._context.counters.add_exchange(
                counted, ring_bytes, self._engine.take_wait_s(), labels, layout.operation
            )
            advice = "" if backward is None else backward.advice
            supervisor.failures.check(exchange, transfer.where, advice)
            if supervisor.error is not None and not supervisor.recovers:
                supervisor.failures.await_cause(transfer.where)
                raise supervisor.error
            then()

        self._engine.start(exchange, exchanged)

    def _deliver(self, transfer: Transfer, buffers: _Buffers) -> None:
        """Move the result to where the front end expects it, and end the transfer."""
        layout, host, output = transfer.layout, buffers.host, buffers.output
        with torch.inference_mode():  # It may write to tensors of either mode.
            if buffers.wire is not host:
                host.copy_(buffers.wire)
            scatters = layout.operation == REDUCE_SCATTER
            part = self._shard(layout, host) if scatters else slice(None)
            if scatters and output.is_cpu:
                self._move_shard(host[part], output, divides=buffers.divides_sum)
            elif buffers.divides_sum:
                self._move_shard(host[part], host[part], divides=True)
            if not output.is_cpu:
                stream = self._supervisor.staging.give_back(host, part, output)
                if stream is not None:
                    transfer.written_by(stream)
        self._context.note_time(transfer)
        self._supervisor.finish(transfer)

    def _move_shard(self, sums: torch.Tensor, output: torch.Tensor, *, divides: bool) -> None:
        """Copy and divide in one pass, unless the output has another dtype or shape."""
        is_alike = (output.dtype, output.shape) == (sums.dtype, sums.shape)
        means = output.detach() if is_alike else sums
        if divides and self._context.options.order == "gloo":  # This rounds as Gloo's AVG does.
            torch.div(sums, self._context.world, out=means)
        elif divides:  # This rounds as ``reference_mean`` does.
            torch.mul(sums, 1.0 / self._context.world, out=means)
        if not (divides and is_alike):
            output.copy_(sums)

    def _shard(self, layout: Layout, values: torch.Tensor) -> slice:
        """This rank's part of a buffer that has one for each rank, or in shares for each node."""
        context, nodes = self._context, self._peers.nodes
        index, count = (
            (nodes.index, nodes.count) if layout.is_split else (context.rank, context.world)
        )
        length = len(values) // count
        return slice(index * length, (index + 1) * length)
