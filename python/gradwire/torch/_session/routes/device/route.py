"""``start`` only queues work on the device. ``settle`` waits for it, and repeats what did not fit.

Only the caller's thread calls NCCL, so that it sees one order of collectives. The sums have the
bits that ``host.py`` and ``node_shares.py`` give.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial

import torch

from gradwire import _core
from gradwire.errors import CorruptError, GradwireError
from gradwire.torch import _compat
from gradwire.torch._comm import finalizers
from gradwire.torch._comm.peers import collective_errors
from gradwire.torch._layout import ALL_GATHER, ALL_REDUCE, REDUCE_SCATTER, Layout
from gradwire.torch._lossy.tensors import CODED
from gradwire.torch._session.agreements import Agreements
from gradwire.torch._session.context import Context
from gradwire.torch._session.routes.device.lane import Lane
from gradwire.torch._session.routes.node_group import NodeGroup
from gradwire.torch._session.step import Step
from gradwire.torch._session.supervisor import Job, Supervisor
from gradwire.torch._session.transfer import Operands, Scale, Stage, Transfer
from gradwire.torch._session.watch import Watch
from gradwire.torch.reference import gloo_chunk_elements

_OVERDUE_S = 1.0  # after its arrival, when a deferred transfer is settled without the caller


@dataclass
class Flight:
    transfer: Transfer
    exchange: _core.DeviceSchedule
    tensors: tuple[torch.Tensor, ...]  #: The source comes first. A repeat needs them all.
    gather: Job | None  #: completes the operation inside the node
    queued: torch.Event
    has_repeated: bool = False
    arrived: float | None = None  #: when the watch first saw that ``queued`` had passed

    @property
    def gathers_early(self) -> bool:
        """DDP checks only at the end of a step, where the gathers would delay the optimizer."""
        return self.gather is not None and self.transfer.layout.is_last is not None


class DeviceRoute:
    def __init__(
        self,
        context: Context,
        supervisor: Supervisor,
        agreements: Agreements,
        step: Step,
        node: NodeGroup | None,
        gpu: _core.Gpu,
        device: torch.device,
    ) -> None:
        """node: None with one rank on each."""
        self._context, self._supervisor, self._agreements = context, supervisor, agreements
        self._step, self._node, self._gpu = step, node, gpu
        self.lane = Lane(supervisor.peers, device)
        supervisor.on_abort.insert(0, self.lane.abort_if_stuck)
        self._gathers = torch.Stream(device)  # A generic stream would ignore a CUDA one's events.
        self._series: dict[Layout, _core.DeviceSeries] = defaultdict(_core.DeviceSeries)
        self._flights: dict[Transfer, Flight] = {}
        self._numbers = itertools.count()
        self._watch = Watch(self._settle_overdue)
        self._close_watch = finalizers.register(self, self._watch.close)

    def connect(self) -> None:
        self.lane.span(is_by_node=True)
        self.lane.connect()

    def takes(self, layout: Layout, operands: Operands) -> bool:
        source = operands.source
        if callable(source) or not _compat.has_streams(source):
            return False
        return layout.dtype in CODED and source.device == self.lane.stream.device

    def start(self, transfer: Transfer, operands: Operands) -> None:
        context, source, average = self._context, operands.source, operands.average
        assert not callable(source)
        transfer.layout = layout = transfer.layout._replace(is_split=self._node is not None)
        transfer.awaited_since = None  # It stays open for as long as the backward pass takes.
        self._agreements.require(layout)
        if any(other.is_deferred and other.layout == layout for other in list(self._flights)):
            context.backlog.settle_deferred()  # All ranks must predict from the same sizes.
        self._note_exchange(transfer)
        scale = average(self._supervisor.maximum) if callable(average) else None
        transfer.stage = Stage.EXCHANGING
        self.lane.stream.wait_stream(torch.cuda.current_stream(source.device))
        with self._on(self.lane.stream, gathers=False):
            only_measures = self._is_new(layout)
            exchange, tensors, gather = self._begin(layout, source, operands, scale)
            self.lane.queue(exchange)
            flight = Flight(transfer, exchange, tensors, gather, torch.cuda.Event())
            if gather is not None and flight.gathers_early:
                gather()
            flight.queued.record()
        self._flights[transfer] = flight
        context.backlog.add(transfer, self)
        if only_measures and layout.is_last is None:  # No rank may meet its sure repeat alone.
            context.backlog.settle(transfer)
        elif transfer.is_deferred:
            self._watch.wake()

    def _is_new(self, layout: Layout) -> bool:
        return layout not in self._series

    def _note_exchange(self, transfer: Transfer) -> None:
        self._step.note_exchange(transfer)

    def _begin(
        self, layout: Layout, source: torch.Tensor, operands: Operands, scale: Scale | None
    ) -> tuple[_core.DeviceSchedule, tuple[torch.Tensor, ...], Job | None]:
        """Sum inside the node, and return a flight's exchange, tensors and gather."""
        values, gather = source, None
        if self._node is not None:
            divisor = self._context.world if operands.average else 1
            values, gather = self._node.take(layout, source, None, divisor)
        output = values if layout.operation != REDUCE_SCATTER else operands.output
        assert output is not None
        for tensor in (source, output):
            tensor.record_stream(self.lane.stream)
        rule = self._rule(values, scale, divides=operands.average is True)
        return self._exchange(layout, values, output, rule), (source, values, output), gather

    def _rule(self, values: torch.Tensor, scale: Scale | None, *, divides: bool) -> _core.SumRule:
        """Where a rule cannot give the bits that DDP expects, the values are scaled here."""
        world = self._context.world
        if self._node is not None:  # Its values were divided before it summed them.
            return _core.SumRule(after=world / scale.divisor if scale else 1)
        if self._context.options.order != "gloo":
            return _core.SumRule(after=1 / (scale.divisor if scale else world if divides else 1))
        chunk = gloo_chunk_elements(len(values), values.element_size(), world)
        if scale is None:
            return _core.SumRule(chunk, after=world if divides else 1, divides=divides)
        if scale.function is None:
            return _core.SumRule(chunk, before=1 / scale.divisor)
        scale.function(values, _divide_as_on_host)
        return _core.SumRule(chunk)

    def _exchange(
        self, layout: Layout, values: torch.Tensor, output: torch.Tensor, rule: _core.SumRule
    ) -> _core.DeviceExchange:
        nodes = self._supervisor.peers.nodes
        return _core.DeviceExchange(
            self._gpu,
            self._series[layout],
            _core.DeviceOperation[layout.operation],
            layout.dtype,
            values.data_ptr(),
            output.data_ptr(),
            len(values) // (1 if layout.operation == ALL_REDUCE else nodes.count),
            nodes.index,
            nodes.count,
            rule,
            next(self._numbers) % 2**32,
        )

    def settle(self, transfers: list[Transfer], *, is_alone: bool) -> None:
        self._supervisor.where = transfers[-1].where
        flights = [self._flights[transfer] for transfer in transfers]
        self._supervisor.guarded(partial(self._settle, flights, is_alone))

    def _settle_overdue(self) -> bool:
        """A peer may need a repeat while our caller waits for that peer in a call of its own."""
        deferred = [
            flight for flight in self._flights.copy().values() if flight.transfer.is_deferred
        ]
        for flight in itertools.takewhile(lambda flight: flight.queued.query(), deferred):
            flight.arrived = flight.arrived or time.monotonic()
            if time.monotonic() - flight.arrived >= _OVERDUE_S:
                with contextlib.suppress(GradwireError):  # The caller gets it from the transfer.
                    self._context.backlog.settle(flight.transfer, is_alone=True)
        return bool(deferred) and self._supervisor.error is None

    def _settle(self, flights: list[Flight], is_alone: bool) -> None:
        began, unchecked = time.monotonic(), flights
        while unchecked:
            last = unchecked[-1]
            # No peer can leave before the vote that ends a step, but one may after an evaluation.
            is_in_step = (
                last.transfer.layout.operation != ALL_GATHER
                or _compat.backward_pass_id() is not None
            )
            self._supervisor.await_event(last.queued, last.transfer.where, needs_all=is_in_step)
            unchecked = list(itertools.filterfalse(_has_fitted, unchecked))
            for flight in unchecked:
                self._repeat(flight, is_alone)
        if early := [flight for flight in flights if flight.gathers_early]:
            # A share that any rank of a node has repeated must be gathered again.
            repeats = self._supervisor.maximum([int(flight.has_repeated) for flight in early])
            for flight in itertools.compress(early, repeats):
                flight.transfer.written_by(self._gather(flight))
        self._context.counters.add_wait(time.monotonic() - began)
        for flight in flights:
            self._finish(flight)

    def _repeat(self, flight: Flight, is_alone: bool) -> None:
        flight.has_repeated = True
        if not flight.transfer.is_deferred:  # A peer that waits for one of those would not join.
            self._context.backlog.settle_deferred(is_alone=True)
        with collective_errors(), torch.inference_mode():
            if flight.transfer.is_deferred and self.lane.is_any(is_alone):
                self.lane.run_apart(flight.exchange)
                return
            with _compat.on_stream(self.lane.stream):
                self.lane.queue(flight.exchange)
                flight.queued.record()

    def _finish(self, flight: Flight) -> None:
        self._count(flight)
        if flight.gather is not None and not flight.gathers_early:
            flight.transfer.gather = partial(self._gather, flight)
        del self._flights[flight.transfer]
        self._deliver(flight)

    def _count(self, flight: Flight) -> None:
        assert isinstance(flight.exchange, _core.DeviceExchange)
        context, transfer, traffic = self._context, flight.transfer, flight.exchange.traffic
        operation = transfer.layout.operation
        phases = 2 if operation == ALL_REDUCE else 1
        ring_bytes = self._supervisor.peers.nodes.ring_bytes(flight.tensors[0].nbytes, phases)
        context.counters.add_on_device(operation, traffic, ring_bytes, context.options.labels()[0])
        context.tuner.note_bytes(traffic.reduction.sent + traffic.gather.sent, ring_bytes)

    def _deliver(self, flight: Flight) -> None:
        self._supervisor.finish(flight.transfer)

    def _gather(self, flight: Flight) -> torch.Stream:
        """The lane's stream may have later transfers, which must not delay this one."""
        assert flight.gather is not None
        for tensor in flight.tensors:
            tensor.record_stream(self._gathers)
        with self._on(self._gathers, gathers=True):
            flight.gather()
        return self._gathers

    @contextlib.contextmanager
    def _on(self, stream: torch.Stream, *, gathers: bool) -> Iterator[None]:
        node = self._node
        queuing = (
            contextlib.nullcontext() if node is None else node.queuing(stream, gathers=gathers)
        )
        with collective_errors(), torch.inference_mode(), _compat.on_stream(stream), queuing:
            yield

    def forget(self, layout: Layout) -> None:
        self._series.pop(layout, None)

    def end_arrived(self) -> None:
        """End the transfers that need nothing more from a peer, such as an unused prefetch."""
        with contextlib.suppress(GradwireError), self._context.backlog.if_idle() as is_idle:
            for flight in list(self._flights.values()) if is_idle else ():
                if not flight.gathers_early and flight.queued.query() and _has_fitted(flight):
                    self._finish(flight)
            self._context.backlog.drop_all_of(self)

    def close(self) -> None:
        self._close_watch()
        self._context.backlog.drop_all_of(self)
        self._flights = {}
        self.lane.close()


def _has_fitted(flight: Flight) -> bool:
    try:
        return bool(flight.exchange.check())
    except CorruptError as error:
        raise CorruptError(f"{flight.transfer.where}: {error}") from None


def _divide_as_on_host(values: torch.Tensor, divisor: int) -> None:
    """By a number, CUDA would multiply with its reciprocal."""
    values.copy_(values.float().div_(values.new_full((), divisor, dtype=torch.float32)))
