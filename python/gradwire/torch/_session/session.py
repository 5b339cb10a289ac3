"""Compressed collectives over one group of ranks, several in flight at once.

A transfer passes ``start`` on the caller's thread, then ``_run``, ``_exchange``, ``_send`` and
``_deliver`` on the communication thread. A rank that fails publishes its cause and disconnects.
Only if the session ``recovers`` and the rank can still follow its peers does it go on to the end
of the step, which then fails on all ranks until ``reset``.
"""

from __future__ import annotations

import contextlib
import time
import weakref
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch

from gradwire import _core
from gradwire.errors import GradwireError, TransportError
from gradwire.torch._comm.engine import Engine
from gradwire.torch._comm.failures import Failures, kind_of
from gradwire.torch._comm.layout import ALL_GATHER, ALL_REDUCE, REDUCE_SCATTER, Layout, is_exchanged
from gradwire.torch._comm.link import Window
from gradwire.torch._comm.peers import CollectiveError, Peers
from gradwire.torch._config.names import Names
from gradwire.torch._config.options import Options
from gradwire.torch._loop.bucketing import Bucket
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._loop.replicas import average_replicas
from gradwire.torch._lossy.means import CODED, LossyMeans, Shapes, fingerprint
from gradwire.torch._session.buckets import Buckets
from gradwire.torch._session.checkpoint import node_size
from gradwire.torch._session.plain import Done, PlainSession, Result, size_of
from gradwire.torch._session.staging import Staging
from gradwire.torch._session.transfer import Average, Scale, Source, Transfer
from gradwire.torch._session.tuner import Tuner
from gradwire.torch._session.watch import Watch
from gradwire.torch._stats import Counters

_CONTROL = Window(2**16, 2**16)
Job = Callable[[], None]


def _can_receive(output: torch.Tensor, values: torch.Tensor) -> bool:
    return (output.dtype, output.shape) == (values.dtype, values.shape)


class Session(PlainSession):
    """``PlainSession`` documents the calls that it overrides."""

    def __init__(
        self,
        options: Options,
        peers: Peers,
        counters: Counters | None = None,
        *,
        recovers: bool = False,
        is_private: bool = False,
    ) -> None:
        """is_private: uncompressed transfers stay off the user's group too."""
        super().__init__(options, peers.parent, counters)
        self.peers, self.buckets = peers, Buckets(options, peers)
        self._recovers, self._is_private = recovers, is_private
        self._failures = Failures(peers)
        self._engine = Engine(peers, options.window(peers.nodes), options.threads)
        self._staging, self._watch = Staging(self._engine.submit), Watch(self.check_open)
        self._closers = [weakref.finalize(self, x.close) for x in (self._engine, self._watch)]
        self._open: list[Transfer] = []
        self._agreed: set[Layout] = set()
        self._agreement: Transfer | None = None  # the latest
        self._running: set[Layout] = set()
        self._where = "before the first exchange"
        self._is_settled = True
        self._has_exchanged = self._has_lossy = False  # in this step
        self._has_failed = False  # in a step that has ended
        self._may_regroup = False  # the lossy state, between ranks and nodes
        self._warnings: set[str] = set()

    # --- on the caller's thread -------------------------------------------------------------------

    def track(
        self, names: Names, shapes: Shapes | None = None, scatters: bool = False
    ) -> LossyReducer | None:
        if (lossy := self.new_lossy(names, shapes, scatters)) is not None:
            self.lossy = lossy
            self.tuner = Tuner(self.options, self.rank, self.world, lossy.means.state)
            is_stated = self.options.is_hierarchical or not self.options.has_free_order
            self._may_regroup = not (is_stated or shapes or lossy.means.state.spans_model)
        return lossy

    def load_state_dict(self, state: dict[str, Any]) -> None:
        # Regrouping replaces members of these objects, which come back if the state is refused.
        owners = [] if self.lossy is None else [self.lossy, self.lossy.means]
        options, tuner, members = self.options, self.tuner, [vars(x).copy() for x in owners]
        try:
            if state.get("lossy") is not None:
                self._group_by_node(node_size(state) is not None)
            super().load_state_dict(state)
        except BaseException:
            self.options, self.tuner = options, tuner
            for owner, own in zip(owners, members, strict=True):
                vars(owner).update(own)
            raise

    def _group_by_node(self, wanted: bool) -> None:
        """Keep the lossy state by node or by rank, unless the user has chosen."""
        if self.lossy is not None and self._may_regroup and wanted != self.options.is_hierarchical:
            self.options = replace(self.options, is_hierarchical=wanted, shares_residuals=wanted)
            self.lossy.start_anew(self.options)
            self.tuner = Tuner(self.options, self.rank, self.world, self.lossy.means.state)

    def new_lossy(
        self, names: Names, shapes: Shapes | None = None, scatters: bool = False
    ) -> LossyReducer | None:
        """Make one of several states, which take turns as ``lossy`` from step to step."""
        if not self.options.spec.is_lossy:
            return None
        means = LossyMeans(self.options, self.peers, names, shapes, scatters, self._warnings)
        return LossyReducer(means, names, self._engine.maximum)

    def codes(self, tensor: torch.Tensor) -> bool:
        return bool(self.tuner.spec.method and is_exchanged(tensor) and tensor.numel())

    def start(
        self,
        layout: Layout,
        source: Source,
        output: torch.Tensor | None = None,
        *,
        average: Average = False,
        done: Done | None = None,
    ) -> Transfer:
        transfer = Transfer(self._place(layout), done)
        if layout.names and (self.lossy is None or layout.dtype not in CODED):
            if self.lossy is not None:
                self.warn_of_uncoded(layout.dtype)
            layout = layout._replace(names=())
        with self._opening(transfer) as is_open:
            if is_open and not (self.tuner.spec.method or self._is_private):
                self._agree_now(layout)
                self._start_plain(transfer, layout, source, output, average)
            elif is_open:
                self._start_exchange(transfer, layout, source, output, average)
        return transfer

    def _start_exchange(
        self,
        transfer: Transfer,
        layout: Layout,
        source: Source,
        output: torch.Tensor | None,
        average: Average,
    ) -> None:
        self._has_exchanged = True
        if layout.names and self.lossy is not None and not self._has_lossy:
            self._has_lossy = True
            self._submit(transfer, self._begin_lossy, self.lossy.scale.read_scaler())
        if layout not in self._agreed:
            self._agreed.add(layout)
            self._agreement = self._queue(transfer.where, partial(self._agree, layout))
        copied = None
        if not callable(source):
            output = source if output is None else output
            if not source.is_cpu:
                own = self._shard(layout, source) if layout.operation == ALL_GATHER else slice(None)
                source, copied = self._staging.fetch(source, own)
        job = partial(self._run, transfer, layout, source, output, average, copied is not None)
        self._submit(transfer, job, copied)

    def gossip(
        self,
        gossip: _core.Gossip,
        source: torch.Tensor,
        read: Callable[[torch.Tensor], torch.Tensor] = lambda values: values,
    ) -> None:
        """Update flat float32 values by a round, which waits for neighbors only.

        read: given them on the host, returns the values that take part in their place.
        """
        transfer = Transfer(f"gossip round {gossip.rounds + 1}")

        def run(host: torch.Tensor) -> None:
            values, layout = read(host), Layout(0, "float32", ())
            exchange = gossip.round(values.numpy(), self.options.link.bytes_per_s)
            count = partial(self._count, exchange, values.nbytes, ["gossip"], ALL_REDUCE)
            deliver = partial(self._deliver, transfer, layout, host, values, source, False)
            self._send(transfer, exchange, count, torch.inference_mode()(deliver))

        with self._opening(transfer) as is_open:
            if is_open:
                host, copied = self._staging.fetch(source, slice(None))
                self._submit(transfer, partial(run, host), copied)
        self.wait(transfer)

    def end_step(self, done: Done | None = None) -> Transfer:
        transfer = Transfer(self._place(), done)
        has_exchanged = self._has_exchanged
        self._has_exchanged = self._has_lossy = False
        end = partial(self._end_step, transfer, has_exchanged)

        def begin() -> None:
            # A step that is measured ends when the device has run its collectives.
            last = self.tuner.spans.last if self.tuner.is_measuring else None
            if has_exchanged or self.tuner.decides or last is not None:
                self._submit(transfer, end, last)
            else:  # it takes no collective, and so no other thread
                self._attempt(transfer, end)

        with self._opening(transfer) as is_open:
            if is_open:
                self._once_idle(begin)
        return transfer

    def wait(self, transfer: Transfer) -> None:
        self._where, transfer.awaited_since = transfer.where, time.monotonic()
        self._watch.wake()
        super().wait(transfer)
        self._is_settled = transfer.is_joint

    @contextlib.contextmanager
    def bypass(self, layout: Layout, tensor: torch.Tensor) -> Iterator[None]:
        if self.options.spec.is_auto and is_exchanged(tensor) and tensor.numel():
            self._where = self._place(layout)
            self.guarded(partial(self._agree_now, layout))
            self._prepare(layout, tensor.detach().view(-1))
        with super().bypass(layout, tensor), self.tuner.timing(tensor):
            yield

    def maximum(self, numbers: Sequence[int]) -> list[int]:
        transfer = Transfer(self._where)

        def job() -> None:
            transfer.numbers, transfer.is_joint = self._control.maximum(numbers), True
            self._finish(transfer)

        with self._opening(transfer) as is_open:
            if is_open:
                self._control.submit(partial(self._attempt, transfer, job))
        self.wait(transfer)
        return transfer.numbers

    @cached_property
    def _control(self) -> Engine:
        """Ranks must be able to agree while they have started different numbers of exchanges."""
        engine = Engine(self.peers, _CONTROL, channel=1)
        self._closers.append(weakref.finalize(self, engine.close))
        return engine

    def call(self, where: str, function: Callable[[Peers], Result]) -> Result:
        self.settle()
        self._where = where
        result = self.guarded(lambda: function(self.peers))
        self.peers.take_wait_s()
        return result

    def guarded(self, call: Callable[[], Result]) -> Result:
        """``call`` without settling first."""
        if self._agreement is not None:  # collectives on ``peers`` must not overtake it
            self._agreement.awaited_since = time.monotonic()
            self._watch.wake()
            self._agreement.ended.wait()
        if not self._is_over:
            try:
                return call()
            except Exception as error:
                self.abort(error)
        raise self._final_error()

    def settle(self) -> None:
        if not self._is_settled:
            self.maximum([0])
        if self._is_over:
            raise self._final_error()

    def forget(self, layout: Layout) -> None:
        self._agreed.discard(layout)
        self._staging.submit(partial(self._forget, layout))

    def reset(self) -> None:
        if self.error is None:
            return
        if not self._has_failed or self._failures.is_final:
            raise TransportError(f"the exchanges of this hook have ended for good: {self.error}")
        self.buckets.reset()
        if self.lossy is not None:
            self.lossy.means.reset()
        self._staging.join()
        self._staging.release()
        self._has_failed = False
        self._failures.reset()

    def close(self) -> None:
        self._failures.close("the exchange")
        self._staging.close()
        for close in self._closers:
            close()
        self.peers.close()
        self.buckets = Buckets(self.options, self.peers)
        if self.lossy is not None:
            self.lossy.close()
        self._fail_open()

    def _agree_now(self, layout: Layout) -> None:
        if layout not in self._agreed:
            self._agreed.add(layout)
            if self.options.spec.method:
                self.wait(self._queue(self._place(layout), partial(self._agree, layout)))
            else:
                self._agree(layout)

    def _maximum_now(self, numbers: list[int]) -> list[int]:
        return list(self.peers.all_gather(torch.tensor(numbers, device="cpu")).amax(0).tolist())

    def _queue(self, where: str, job: Job) -> Transfer:
        with self._opening(transfer := Transfer(where)) as is_open:
            if is_open:
                self._submit(transfer, job)
                self._submit(transfer, partial(self._finish, transfer))
        return transfer

    def _submit(self, transfer: Transfer, job: Job, copied: torch.Event | None = None) -> None:
        self._staging.submit(partial(self._attempt, transfer, job), copied)

    # --- on the communication thread --------------------------------------------------------------

    def _begin_lossy(self) -> None:
        assert self.lossy is not None
        if (error := self.lossy.begin_pass()) is not None:
            self._failures.note(error)

    def _agree(self, layout: Layout) -> None:
        """Collectives of unequal lengths would end in an abort of Gloo's, or hang."""
        self._engine.drain()
        plan = [] if self.lossy is None else self.lossy.means.lines(layout)
        subject = f"{self._place(layout)}: the ranks' models differ"
        subject += "" if layout.is_last is None else ", or how DDP cuts them into buckets"
        lines = [*layout.lines(), *self.tuner.lines(), *plan]
        if self.options.spec.method:  # a rank that has gone on to an exchange notices this one
            high, low = self._engine.maximum(fingerprint("\n".join(lines)))
            if high == -low:
                return
        self.peers.agree(lines, subject)
        self.peers.take_wait_s()

    def _forget(self, layout: Layout) -> None:
        with contextlib.suppress(Exception):  # which has failed the exchanges already
            self._engine.drain()
        self.buckets.forget(layout)

    def _run(
        self,
        transfer: Transfer,
        layout: Layout,
        source: Source,
        output: torch.Tensor,
        average: Average,
        is_staged: bool,
    ) -> None:
        self.peers.last_progress = time.monotonic()
        transfer.began = self.peers.last_progress if is_staged else transfer.began
        scale = average(self._engine.maximum) if callable(average) else None
        host = source() if callable(source) else source
        host = host.detach() if host.requires_grad else host  # a sparse one must stay itself
        buffer = self._prepare(layout, host)
        if layout.names and scale is None:  # lossy exchanges give means
            scale = Scale(self.world if average else 1)
        deliver = partial(
            self._deliver, transfer, layout, host, buffer, output, scale or bool(average)
        )
        deliver = torch.inference_mode()(deliver)  # which may write to tensors of either mode
        exchange = partial(self._exchange, transfer, scale, host.element_size())
        if layout.names and self.lossy is not None:
            self.lossy.reduce(Bucket(layout, buffer, deliver), exchange)
        elif self.tuner.spec.method and is_exchanged(buffer):
            exchange(layout, buffer, deliver)
        else:
            self._engine.drain()
            if scale is not None:
                self._scale(scale, buffer)
            if size := size_of(buffer):
                self.peers.all_reduce(buffer)
            self.counters.add_plain(size, self.peers.take_wait_s())
            deliver()

    def _prepare(self, layout: Layout, tensor: torch.Tensor) -> torch.Tensor:
        buffer = super()._prepare(layout, tensor)
        if self.tuner.wants_gradients and is_exchanged(buffer):
            self.tuner.offer(layout, buffer, self.buckets.route(layout))
        return buffer

    def _exchange(
        self,
        transfer: Transfer,
        scale: Scale | None,
        element_size: int,
        layout: Layout,
        buffer: torch.Tensor,
        done: Job,
    ) -> None:
        """element_size: of the uncompressed values."""
        if layout in self._running:  # a bucket carries one exchange at a time
            self._engine.drain()
        scales, factor = scale is not None, 1.0
        if scale is not None and self.options.order != "gloo":
            factor = self.world / scale.divisor
            if self.options.is_hierarchical and buffer.dtype == torch.float16 and not layout.names:
                scales = False  # a node's sum could overflow where the mean does not
                buffer.mul_(1.0 / self.world)
        elif scale is not None and (scale.apply or scale.divisor != self.world):
            scales = False
            self._scale(scale, buffer)
        exchange = self._new_exchange(layout, buffer.view(torch.uint8).numpy(), scales)
        if self.error is not None:
            exchange.cancel(kind_of(self.error), str(self.error))

        def finish() -> None:
            self._running.discard(layout)
            if factor != 1.0:
                buffer.mul_(factor)
            done()

        self._running.add(layout)
        size, labels = buffer.numel() * element_size, self.options.labels()
        count = partial(self._count, exchange, size, labels, layout.operation)
        self._send(transfer, exchange, count, finish)

    def _new_exchange(self, layout: Layout, data: np.ndarray, scales: bool) -> _core.Exchange:
        if layout.names and self.lossy is not None:
            return self.lossy.means.exchange(layout, data, self.step % 2**32)
        return self.buckets.exchange(layout, data, self.step % 2**32, self.tuner, scales)

    def _send(self, transfer: Transfer, exchange: _core.Exchange, count: Job, then: Job) -> None:
        def exchanged(broken: Exception | None) -> None:
            if isinstance(broken, GradwireError):
                broken = type(broken)(f"{transfer.where}: {broken}")
            if broken is not None:
                return self._die(broken, transfer.where)
            count()
            nodes = self.peers.nodes
            ranks = [own[nodes.position] for own in nodes.members] if transfer.is_split else None
            self._failures.check(exchange, transfer.where, ranks)
            if self.error is not None and not self._recovers:
                self._failures.await_cause(transfer.where)
                raise self.error
            return then()

        self._engine.start(exchange, exchanged)

    def _count(self, exchange: _core.Exchange, size: int, labels: list[str], kind: str) -> None:
        ring_bytes = self.peers.nodes.ring_bytes(size, 2 if kind == ALL_REDUCE else 1)
        waited_s = self._engine.take_wait_s()
        self.counters.add_exchange(exchange.stats(), ring_bytes, waited_s, labels, kind)

    def _deliver(
        self,
        transfer: Transfer,
        layout: Layout,
        host: torch.Tensor,
        buffer: torch.Tensor,
        output: torch.Tensor,
        average: Scale | bool,
    ) -> None:
        if buffer is not host:
            host.copy_(buffer)
        part = self._shard(layout, host) if layout.operation == REDUCE_SCATTER else slice(None)
        # The division also moves a reduce-scatter's shard into its output, where it can.
        scatters = output.is_cpu and layout.operation == REDUCE_SCATTER
        is_fused = average is True and scatters and _can_receive(output, host[part])
        mean = output.detach() if is_fused else host[part] if average is True else None
        if average is True and self.options.order == "gloo":  # as Gloo's AVG
            torch.div(host[part], self.world, out=mean)
        elif average is True:  # as ``reference_mean``
            torch.mul(host[part], 1.0 / self.world, out=mean)
        if not output.is_cpu:
            if (stream := self._staging.give_back(host, part, output)) is not None:
                transfer.written_by(stream)
        elif scatters and not is_fused:
            output.copy_(host[part])
        self._note_time(transfer)
        self._finish(transfer)

    def _shard(self, layout: Layout, tensor: torch.Tensor) -> slice:
        length = len(tensor) // self.world
        return slice(self.rank * length, (self.rank + 1) * length)

    def _end_step(self, transfer: Transfer, has_exchanged: bool) -> None:
        for came, seconds in self.tuner.spans.take():
            self.tuner.note_bucket(came, seconds)
        lossy, numbers, verdict = self.lossy, self.tuner.numbers(), 0
        if lossy is not None:
            lossy.flush()
        if has_exchanged or numbers:
            self._engine.drain()
            facts = [] if lossy is None else lossy.numbers()
            verdict, *joined = self._engine.maximum([self._failures.status(), *facts, *numbers])
            self._failures.take_status(verdict, transfer.where)
            if lossy is not None and self.error is None:
                self._failures.error = lossy.take_numbers(joined[: len(facts)])
            numbers, transfer.is_joint = joined[len(facts) :], True
        has_failed = bool(verdict) or self.error is not None
        if lossy is not None:
            is_active = lossy.is_active
            lossy.end_pass(has_failed=has_failed)
            if lossy.means.wants_resync:
                size = average_replicas(lossy.names, self.peers, is_active=is_active)
                self.counters.add_plain(size, self.peers.take_wait_s())
        if self.tuner.end_step(numbers, has_failed):
            self.buckets.keep_plan(self.tuner.plan_id)
        self._has_failed = has_failed
        self._count_step(transfer)
        if has_failed:
            self._fail_open()

    # --- failures, on any thread ------------------------------------------------------------------

    @property
    def error(self) -> GradwireError | None:
        return self._failures.error

    @property
    def _is_over(self) -> bool:
        return self._has_failed or self._failures.is_final

    def abort(self, error: BaseException) -> None:
        self._die(error, self._where)

    @contextlib.contextmanager
    def _opening(self, transfer: Transfer) -> Iterator[bool]:
        """Tell whether a transfer may begin; what the block raises becomes its error."""
        with self._lock:
            if is_open := not self._is_over:
                self._open.append(transfer)
        if not is_open:
            transfer.end(self._final_error())
        elif transfer.awaited_since is not None:
            self._watch.wake()
        try:
            yield is_open
        except Exception as error:
            self._die(error, transfer.where)

    def _attempt(self, transfer: Transfer, job: Job) -> None:
        try:
            if not self._failures.is_final:
                job()
        except BaseException as error:  # nothing may end the thread with transfers open
            self._die(error, transfer.where)

    def _arrived(self, transfer: Transfer, size: int) -> None:
        self.peers.last_progress = time.monotonic()
        super()._arrived(transfer, size)

    def _finish(self, transfer: Transfer) -> None:
        """After a failure transfers stay open to the end of the step, which tells its cause."""
        if self.error is None:
            with self._lock:
                if transfer in self._open:
                    self._open.remove(transfer)
            transfer.end()

    def _fail(self, transfer: Transfer, error: Exception) -> None:
        self._engine.submit(partial(self._die, error, transfer.where))  # off the backend's thread

    def _die(self, error: BaseException, where: str) -> None:
        self._failures.abort(error, where)
        self._fail_open()

    def _final_error(self) -> GradwireError:
        advice = "" if self.lossy is None else self.lossy.advice(self.error)
        return self._failures.exception(f"{self.consequence}{advice}")

    def _fail_open(self) -> None:
        with self._lock:
            transfers, self._open = self._open, []
            error = self._final_error()  # now: whoever gets it may call reset() at once
        for transfer in reversed(transfers):  # the step has ended before its first error is seen
            transfer.end(error)

    def check_open(self) -> bool:
        with self._lock:
            awaited = [(t.awaited_since, t.where) for t in self._open if t.awaited_since]
        if awaited and self._failures.is_final:
            self._fail_open()
        elif awaited:
            since, where = min(awaited)
            try:
                self._failures.check_progress(since)
            except CollectiveError as error:
                self._die(error, where)
        return bool(awaited)
