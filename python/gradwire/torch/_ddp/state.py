"""The state of one hook: its group, its thread, its buckets, its first failure.

In: buckets, as DDP hands them over. Out: futures of their means. Assumes: one DDP model a state.
After a failure its cause goes to every rank, and later steps are refused: until ``reset`` where all
ranks have ended the step in order, for good where one of them could not.
"""

from __future__ import annotations

import threading
import time
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from gradwire import _core
from gradwire.dtypes import parse_dtype
from gradwire.errors import ArgumentError, GradwireError, TransportError
from gradwire.torch import _compat
from gradwire.torch._comm.engine import Engine
from gradwire.torch._comm.failures import Failures, kind_of
from gradwire.torch._comm.layout import Layout
from gradwire.torch._comm.peers import CollectiveError, Peers
from gradwire.torch._config.names import Names
from gradwire.torch._config.options import Options
from gradwire.torch._ddp.averaging import Averaging, Scale
from gradwire.torch._ddp.buckets import Buckets, can_be_coded
from gradwire.torch._ddp.checkpoint import load_lossy, save_lossy
from gradwire.torch._ddp.inline import Arrival, Inline, size_of
from gradwire.torch._ddp.jobs import EndOfStep, Job, Watch
from gradwire.torch._ddp.lossy import LossyMeans
from gradwire.torch._ddp.model import PYTHON_REDUCER, skips_buckets
from gradwire.torch._ddp.staging import Staging
from gradwire.torch._ddp.tuner import Tuner
from gradwire.torch._loop.bucketing import Bucket
from gradwire.torch._loop.events import optimizers_in
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._loop.replicas import average_replicas
from gradwire.torch._loop.scaling import Scaler, check_scaler
from gradwire.torch._stats import Counters, Reporting, Stats

_CASTABLE = {torch.float32, torch.float64}


class HookState(Reporting):
    """The state of a DDP communication hook; ``hook`` and ``attach`` create it."""

    def __init__(
        self,
        options: Options,
        peers: Peers,
        names: Names,
        model: Any = None,
    ) -> None:
        """model: the DDP or replicate model, whose options are followed, if it is known."""
        spec = options.spec
        self.options = options
        self._peers, self._names = peers, names
        self._failures = Failures(peers)
        self._counters = Counters()
        self._route = options.way(peers.world)
        self._engine = Engine(peers, options.link.window(), options.threads)
        self._combine = self._engine.maximum
        weakref.finalize(self, self._engine.close)
        self._watch = Watch(self)
        self._lock = threading.Lock()
        self._open: list[Job] = []
        self._has_failed = False  # in a step that has ended
        self._busy_until = 0.0
        self._step = 0
        self._next_index = 0
        self._may_skip = skips_buckets(model)
        means = LossyMeans(options, peers, names) if spec.is_lossy else None
        self._lossy = LossyReducer(means, names, model, self._combine) if means else None
        self._tuner = Tuner(options, peers.rank, peers.world, means.state if means else None)
        self._buckets = Buckets(options, peers, names, means, self._tuner)
        self._staging = Staging()
        self._inline = Inline(peers.parent, self._take_arrival, self._engine.submit)
        matches_ddp = options.order == "gloo" and spec.cast is None
        self._averaging = Averaging(model, peers.rank, peers.world, matches_ddp)
        self._scale = Scale(peers.world)

    def __reduce__(self) -> tuple[Any, ...]:
        """Threads and connections cannot be copied: a copy or pickle is the ``state_dict``."""
        return dict, (self.state_dict(),)

    # --- for users ------------------------------------------------------------------------------

    @property
    def error(self) -> GradwireError | None:
        """The failure because of which further steps raise, or None."""
        return self._failures.error

    def stats(self) -> Stats:
        """Return the totals of this rank so far."""
        return self._tuner.describe(self._counters.read())

    def state_dict(self) -> dict[str, Any]:
        """Return what a checkpoint should hold; ``torch.load(weights_only=True)`` reads it.

        It does not communicate. With a lossless spec it holds statistics and the choice of "auto",
        and one rank's serves all. A lossy spec adds this rank's error-feedback state, so each rank
        saves its own, or all pass the state to ``torch.distributed.checkpoint``.
        """
        state: dict[str, Any] = {
            "version": 1,
            "spec": self.options.spec.text,
            "order": self.options.order,
            **self._tuner.save(),
            "stats": self._counters.state_dict(),
        }
        return state | save_lossy(self._lossy, state["stats"])

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore statistics, the choice of "auto" and the error-feedback state.

        Every rank loads its own, before the first backward pass; for another number of ranks see
        ``merge_states``. Raises ArgumentError for an unknown version or a different lossy spec.
        """
        if state.get("version") != 1:
            raise ArgumentError(f"state has version {state.get('version')!r}, known is 1")
        self._counters.load_state_dict(load_lossy(self._lossy, self.options.spec.text, state))
        self._tuner.resume(state)

    def bind(self, *, optimizer: object = None, scaler: Scaler | None = None) -> None:
        """Name the optimizers and the ``GradScaler`` that a lossy method has to follow.

        optimizer: one or a list, added to those that are bound; wrappers such as Accelerate's are
        accepted. They get step hooks, which ``close`` removes. Once one is bound, no other
        optimizer or scaler is watched, so bind all that train this model.
        Other specs ignore both. Raises ArgumentError for objects of another kind.
        """
        optimizers = optimizers_in(optimizer)
        check_scaler(scaler)
        if self._lossy is not None:
            self._lossy.bind(optimizers, scaler)

    def plan(self) -> dict[str, str]:
        """Return, by parameter name, the spec that a lossy method, rule or policy now gives it.

        Call it between steps. It is empty before the first step and for a fixed lossless spec. It
        is the same on all ranks; with ``local_group``, on the first rank of each node.
        """
        return self._buckets.plan() if self._lossy is None else self._lossy.means.plan()

    def set_keep(self, keep: float | None) -> None:
        """Send this share of the elements, from the next step on; None: what the method says.

        keep: in (0, 1], the same on all ranks, else their next step fails. Methods that send all
        elements do not heed it. Raises ArgumentError for a spec that is not lossy.
        """
        self._need_lossy("set_keep").means.set_keep(keep)

    def set_learning_rate_ratio(self, ratio: float) -> None:
        """Carry what is kept over to another learning rate, in the next step alone.

        ratio: the last step's rate / the next one's, the same on all ranks, else the step fails.
        Raises ArgumentError for a spec that is not lossy.
        """
        self._need_lossy("set_learning_rate_ratio").means.set_learning_rate_ratio(ratio)

    def set_loss_scale(self, scale: float | None) -> None:
        """Tell a lossy method by what the loss is multiplied, if not by a ``GradScaler``.

        Call it on all ranks before ``backward()``; it holds until the next call, and None returns
        to following a GradScaler. While a scale is known, 1.0 included, a non-finite gradient
        makes the gradients NaN on all ranks and leaves the residuals unchanged, so that the loop
        can skip the step. Other specs ignore it. Raises ArgumentError unless 0 < scale < inf.
        """
        if self._lossy is not None:
            self._lossy.scale.set(scale)

    @property
    def network(self) -> bytes:
        """Of a learned method (lgc), the network in use; b"" while there is none."""
        return b"" if self._lossy is None else self._lossy.means.network

    def set_network(self, network: bytes) -> None:
        """Give a learned method (lgc) a network, such as another run's ``network``.

        All ranks call it between the same steps, with the same bytes. Learning ends. Raises an
        error for bytes that are no network, ArgumentError for a spec that learns none; nothing is
        changed then.
        """
        self._need_lossy("set_network").means.set_network(network)

    def _need_lossy(self, call: str) -> LossyReducer:
        if self._lossy is None:
            raise ArgumentError(f"{call}: spec {self.options.spec.text!r} is not lossy")
        return self._lossy

    def reset(self) -> None:
        """Go on after a step that has failed, from the next backward pass on.

        All ranks call it, after ``backward()`` has raised on all of them; it does not communicate.
        No gradient of the failed step is valid: zero them and repeat the step. Without a failure it
        changes nothing. Raises TransportError where a rank could not end the step in order (it has
        died, or has lost track of a peer): then only a new process group helps.
        """
        if self.error is None:
            return
        if not self._has_failed or self._failures.is_final:
            raise TransportError(f"the exchanges of this hook have ended for good: {self.error}")
        self._buckets.reset()
        self._has_failed = False
        self._failures.reset()

    def close(self) -> None:
        """Release the threads, buffers and connections. Later backward passes raise.

        ``stats`` and ``state_dict`` keep working, and the user's process group is left alone.
        """
        self._failures.close("the hook's state")
        for part in (self._engine, self._watch, self._peers, self._averaging, self._buckets):
            part.close()
        if self._lossy is not None:
            self._lossy.close()
        self._staging = Staging()
        self._fail_open_futures()

    # --- for DDP, on the thread of the backward pass ----------------------------------------------

    def reduce(self, bucket: Any) -> Any:
        """Take a bucket over; returns the future of its mean, which lies in the bucket's memory."""
        is_inline = self._tuner.spec.method is None  # for a whole step, and on all ranks
        try:
            job = self._accept(bucket, None if is_inline else self._staging)
            if job.is_first and self._lossy is not None:
                self._lossy.scale.read_scaler()
            maximum = self._maximum if is_inline else self._combine
            agree = self._averaging.begin_step(maximum) if job.is_first else None
        except Exception as error:
            self._die(error, f"step {self._step}")
            raise
        if (
            self._has_failed or self._failures.is_final
        ):  # not raised: DDP could not end its backward pass
            job.finish(self._final_error())
            return job.future
        with self._lock:
            self._open.append(job)
        self._watch.wake()
        if is_inline:
            self._post(job, agree)
        else:
            self._engine.submit(partial(self._run, job, agree))
        return job.future

    def _accept(self, bucket: Any, staging: Staging | None) -> Job:
        if isinstance(bucket, tuple):
            raise ArgumentError(PYTHON_REDUCER)
        job = Job(bucket, staging, is_first=self._next_index == 0)
        is_early = job.is_first and bool(self._open)
        skipped = job.index - self._next_index
        if self.error is None and (skipped < 0 or is_early):
            due = "the end of a step" if is_early else f"bucket {self._next_index}"
            raise TransportError(
                f"bucket {job.index} came where {due} was due: an earlier backward pass "
                "was cut short, and the ranks are out of step"
            )
        if self.error is None and skipped and not self._may_skip:
            raise ArgumentError(
                f"DDP skipped bucket {self._next_index}: with skip_all_reduce_unused_params=True, "
                "use attach(model, spec) or pass the DDP model to hook(spec, model=...)"
            )
        if job.is_first and self._may_skip and _compat.backward_pass_id() is not None:
            _compat.after_backward(self._end_skipped_step)
        self._next_index = 0 if job.is_last else job.index + 1
        return job

    def _end_skipped_step(self) -> None:
        if self._next_index:
            self.reduce(EndOfStep()).wait()

    def _post(self, job: Job, agree: Callable[[], Scale] | None) -> None:
        try:
            _, buffer = self._prepare(job, agree)
            self._scale.apply(buffer, job.parameters)
            self._inline.post(job, buffer, self._tuner.is_measuring)
        except Exception as error:  # the future tells it, with those that are under way
            self._die(error, self._place(job))

    def _maximum(self, numbers: list[int]) -> list[int]:
        gathered = self._peers.all_gather(torch.tensor(numbers, device="cpu"))
        return [int(number) for number in gathered.amax(0)]

    # --- on the backend's threads -----------------------------------------------------------------

    def _take_arrival(self, arrival: Arrival) -> None:
        """Note an inline all-reduce; the last one that comes ends the step."""
        job, error = arrival.job, arrival.error
        if error is not None:  # what follows may take time, and ends this thread's group
            place = self._place(job)
            self._engine.submit(lambda: self._die(error, place))
            return
        self._peers.last_progress = time.monotonic()
        self._counters.add_plain(arrival.size, arrival.seconds)
        with self._lock:
            self._tuner.note_bucket(job.came, arrival.seconds)
        if not arrival.is_end:
            self._finish(job)
        elif self._tuner.decides:  # ranks join numbers, which takes a collective
            self._engine.submit(lambda: self._end(job, is_end=True))
        else:
            self._end(job, is_end=True)

    # --- on the communication thread --------------------------------------------------------------

    def _run(self, job: Job, agree: Callable[[], Scale] | None) -> None:
        try:
            if not self._failures.is_final:
                job.fetch()
                self._peers.last_progress = time.monotonic()
                self._reduce_bucket(job, agree)
                if not job.is_last:
                    return
                self._engine.drain()
        except BaseException as error:  # nothing may end the thread with futures open
            self._die(error, self._place(job))
        self._end(job, job.is_last)

    def _end(self, job: Job, is_end: bool) -> None:
        """Complete the future of a bucket that has been added; is_end: and the step before it."""
        try:
            if is_end and not self._failures.is_final:
                self._end_step()
        except BaseException as error:
            self._die(error, self._place(job))
        if self.error is None:
            self._finish(job)
        elif self._failures.is_final or is_end:  # until then more may become known of the cause
            self._has_failed = True
            self._fail_open_futures()

    def _reduce_bucket(self, job: Job, agree: Callable[[], Scale] | None) -> None:
        if self._lossy is not None and job.is_first:
            error = self._lossy.begin_pass()
            if error is not None:
                self._failures.note(error)
        layout, buffer = self._prepare(job, agree)
        start, deliver = partial(self._exchange, job), partial(self._deliver, job, buffer)
        if self._lossy is not None and layout.names:
            self._lossy.reduce(Bucket(layout, buffer, deliver), start)
        elif can_be_coded(buffer):
            start(layout, buffer, deliver)
        else:
            self._reduce_plainly(job, buffer)
        if self._lossy is not None and job.is_last:
            self._lossy.flush(start)

    def _prepare(self, job: Job, agree: Callable[[], Scale] | None) -> tuple[Layout, Any]:
        """Return a bucket's layout and its values in the dtype in which they are sent."""
        if agree is not None:
            self._scale = agree()
        buffer, cast = job.buffer, self._tuner.spec.cast
        if cast and buffer.layout == torch.strided and buffer.dtype in _CASTABLE:
            buffer = buffer.to(getattr(torch, cast))
        layout = self._settle_layout(job, buffer)
        if self._tuner.wants_gradients and can_be_coded(buffer):
            self._tuner.offer(layout, layout.tensors, buffer, self._route)
        return layout, buffer

    def _deliver(self, job: Job, buffer: Any) -> None:
        """Hand a reduced bucket back; the last one's future waits for the end of the step."""
        if buffer is not job.buffer:
            job.buffer.copy_(buffer)
        began, self._busy_until = max(job.came, self._busy_until), time.monotonic()
        self._tuner.note_bucket(job.came, self._busy_until - began)
        job.give_back()
        if not job.is_last:
            self._end(job, is_end=False)

    def _reduce_plainly(self, job: Job, buffer: Any) -> None:
        self._engine.drain()
        self._scale.apply(buffer, job.parameters)
        if size := size_of(buffer):
            self._peers.all_reduce(buffer)
        self._counters.add_plain(size, self._peers.take_wait_s())
        self._deliver(job, buffer)

    def _settle_layout(self, job: Job, buffer: Any) -> Layout:
        """Compare how a bucket lies, over all ranks, when it is new or DDP has rebuilt it.

        Collectives of unequal lengths would end in an abort of Gloo's, or hang.
        """
        layout = self._buckets.layout(job, buffer)
        if self._buckets.is_known(layout):
            return layout
        self._engine.drain()  # which is idle in a step of inline all-reduces
        plan = self._lossy.means.lines(layout) if self._lossy and layout.names else []
        subject = f"{self._place(job)}: the ranks' models differ, or how DDP cuts them into buckets"
        if self._lossy is not None and self._lossy.means.local_group is not None:
            plan = self._lossy.means.local_group.leader_lines(plan)
        self._peers.agree([*layout.lines(), *self._tuner.lines(), *plan], subject)
        self._buckets.learn(layout)
        return layout

    def _exchange(self, job: Job, layout: Layout, buffer: Any, done: Callable[[], None]) -> None:
        averages = self._scale.is_standard or self.options.order != "gloo"
        if not averages:
            self._scale.apply(buffer, job.parameters)
        elif self.options.is_hierarchical and buffer.dtype == torch.float16 and not layout.names:
            averages = False  # a node's sum could overflow where the mean does not
            buffer.mul_(1.0 / self._peers.world)
        data = buffer.view(torch.uint8).numpy()
        dtype = parse_dtype(buffer.dtype)
        exchange = self._buckets.exchange(layout, dtype, data, self._step, averages)
        if self.error is not None:
            exchange.cancel(kind_of(self.error), str(self.error))
        self._engine.start(exchange, partial(self._exchanged, job, buffer, exchange, done))

    def _exchanged(
        self,
        job: Job,
        buffer: Any,
        exchange: _core.Exchange,
        done: Callable[[], None],
        broken: Exception | None,
    ) -> None:
        if broken is not None:
            self._die(broken, self._place(job))
            return
        waited_s = self._engine.take_wait_s()
        dense = buffer.numel() * job.buffer.element_size()
        ring_bytes = self._peers.nodes.ring_bytes(dense)
        self._counters.add_exchange(exchange.stats(), ring_bytes, waited_s, self.options.labels())
        self._failures.check(exchange)
        if self._scale.divisor != self._peers.world and self.options.order != "gloo":
            buffer.mul_(self._peers.world / self._scale.divisor)
        done()

    def _end_step(self) -> None:
        """End a step, after an exchange only where all ranks could decode everything."""
        numbers = self._tuner.numbers()
        verdict = 0
        if self._tuner.spec.method or numbers:
            verdict, *numbers = self._join_verdicts(numbers)
        if self._lossy is not None:
            is_active = self._lossy.is_active
            self._lossy.end_pass(has_failed=verdict != 0)
            if self._lossy.means.wants_resync:
                size = average_replicas(self._names, self._peers, is_active=is_active)
                self._counters.add_plain(size, self._peers.take_wait_s())
        if self._tuner.end_step(numbers, verdict != 0):
            self._buckets.drop_other_plans()
        self._averaging.end_step()
        self._step += 1
        self._counters.add_step()

    def _join_verdicts(self, numbers: list[int]) -> list[int]:
        """Return the largest numbers of all ranks, behind the verdict: 0 if all is well."""
        own = self._failures.status()
        facts = self._lossy.numbers() if self._lossy is not None else []
        verdict, *joined = self._combine([own, *facts, *numbers])
        self._failures.take_status(verdict, f"step {self._step}")
        if self._lossy is not None and self.error is None:
            self._failures.error = self._lossy.take_numbers(joined[: len(facts)])
            verdict = verdict or int(self.error is not None)
        return [verdict, *joined[len(facts) :]]

    # --- failures ---------------------------------------------------------------------------------

    def _place(self, job: Job) -> str:
        return f"step {self._step}, bucket {job.index}"

    def _die(self, error: BaseException, where: str) -> None:
        self._failures.abort(error, where)
        self._fail_open_futures()

    def _final_error(self) -> GradwireError:
        advice = "" if self._lossy is None else self._lossy.advice(self.error)
        return self._failures.exception(f"no gradient of this step is valid{advice}")

    def _finish(self, job: Job) -> None:
        with self._lock:
            if job in self._open:
                self._open.remove(job)
        job.finish(None)

    def _fail_open_futures(self) -> None:
        with self._lock:
            jobs, self._open = self._open, []
            error = self._final_error()  # now: whoever gets it may call reset() at once
        for job in jobs:
            job.finish(error)

    def check_open_futures(self) -> bool:
        """Fail futures that are overdue; called by the watch."""
        with self._lock:
            if not self._open:
                return False
            oldest = self._open[0]
        if self._failures.is_final:
            self._fail_open_futures()
            return False
        try:
            self._failures.check_progress(oldest.came)
        except CollectiveError as error:
            self._die(error, self._place(oldest))
        return True
