"""Runs a session's jobs on its communication thread, and makes sure that all work ends.

A rank that fails publishes the cause and disconnects, which fails the open work on all ranks. Only
if the session ``recovers`` and the rank can still follow its peers does it go on to the end of the
step. That step then fails on all ranks, and so does all later work until ``reset``.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from typing import TypeVar

import torch

from gradwire.errors import GradwireError, TransportError
from gradwire.torch._comm import finalizers, threads
from gradwire.torch._comm.engine import Engine
from gradwire.torch._comm.failures import Failures
from gradwire.torch._comm.link import Window
from gradwire.torch._comm.peers import CollectiveError, Peers
from gradwire.torch._session.context import Context
from gradwire.torch._session.routes.staging import Staging
from gradwire.torch._session.transfer import Pending, Stage
from gradwire.torch._session.watch import Watch

Job = Callable[[], None]
Result = TypeVar("Result")
_CONTROL = Window(2**16, 2**16)


def _pause_s(work: Pending) -> float:
    """It prolongs a wait by under 1 %, beyond the system's shortest sleep."""
    return min(2e-5 + (time.monotonic() - work.began) / 256, 0.01)


class Supervisor:
    def __init__(self, context: Context, peers: Peers, *, recovers: bool) -> None:
        self.peers, self.recovers = peers, recovers
        self.failures = Failures(peers)
        self.engine = Engine(peers, context.options.link.window(), context.options.threads)
        self.staging = Staging(self.engine.submit)
        self.where = "before the first exchange"  #: what the caller's thread is waiting for
        self.on_abort: list[Job] = []
        self._context, self._watch = context, Watch(self._check_open)
        self._closers = [finalizers.register(self, own.close) for own in (self.engine, self._watch)]
        self._lock = threading.Lock()
        self._open: list[Pending] = []
        self._has_failed_step = False
        self._is_settled = True  # All ranks are known to have finished what was waited for.
        threads.stoppers.add(self._stop_at_exit)

    # --- on the caller's thread -------------------------------------------------------------------

    @contextlib.contextmanager
    def opening(self, work: Pending) -> Iterator[bool]:
        """Yield whether the work may begin. What the block raises becomes its error."""
        with self._lock:
            if is_open := not self._is_over:
                self._open.append(work)
        if not is_open:
            work.end(self.final_error())
        elif work.awaited_since is not None:
            self._watch.wake()
        try:
            yield is_open
        except Exception as error:
            self.abort(error, work.where)

    def submit(self, work: Pending, job: Job, after: torch.Event | None = None) -> None:
        """Queue a job of some work for the communication thread, behind an event on a device."""
        work.stage = Stage.QUEUED if after is None else Stage.STAGING
        self.staging.submit(partial(self.attempt, work, job), after)

    def queue(self, where: str, job: Job) -> Pending:
        """Begin work that consists of one job."""
        with self.opening(work := Pending(where)) as is_open:
            if is_open:
                self.submit(work, job)
                self.submit(work, partial(self.finish, work))
        return work

    def watch(self, work: Pending) -> None:
        """Start the time-out of work that somebody is about to wait for."""
        work.awaited_since = time.monotonic()
        self._watch.wake()

    def wait(self, work: Pending) -> None:
        self.where = work.where
        self.watch(work)
        work.ended.wait()
        if work.error is not None:
            raise work.error
        self._is_settled = work.is_barrier

    def await_event(self, event: torch.Event, where: str, *, needs_all: bool) -> None:
        """Wait for a device. It polls, because the event never comes if a peer has failed."""
        if event.query():
            return
        with self.opening(work := Pending(where)) as is_open:
            work.stage, work.needs_all_ranks = Stage.EXCHANGING, needs_all
            self.watch(work)
            while is_open and not work.ended.wait(_pause_s(work)):
                if event.query():
                    self._end(work)
        if work.error is not None:
            raise work.error

    def maximum(self, numbers: Sequence[int]) -> list[int]:
        work, result = Pending(self.where), list[int]()

        def job() -> None:
            work.stage = Stage.EXCHANGING
            result.extend(self._control.maximum(numbers))
            work.is_barrier = True
            self.finish(work)

        with self.opening(work) as is_open:
            if is_open:
                self._control.submit(partial(self.attempt, work, job))
        self.wait(work)
        return result

    @cached_property
    def _control(self) -> Engine:
        """A second engine, since ranks may have started different numbers of exchanges."""
        engine = Engine(self.peers, _CONTROL, channel=1)
        self._closers.append(finalizers.register(self, engine.close))
        return engine

    def settle(self) -> None:
        if not self._is_settled:
            self.maximum([0])
        if self._is_over:
            raise self.final_error()

    def guarded(self, function: Callable[[], Result]) -> Result:
        """Call a function whose exception becomes an error on all ranks."""
        if not self._is_over:
            try:
                return function()
            except Exception as error:
                self.abort(error)
        raise self.final_error()

    def check_recoverable(self) -> None:
        if not self._has_failed_step or self.failures.is_final:
            raise TransportError(f"the exchanges of this hook have ended for good: {self.error}")

    def reset(self) -> None:
        self.staging.join()
        self.staging.release()
        self._has_failed_step = False
        self.failures.reset()

    def close(self) -> None:
        self.failures.close("the exchange")
        self.staging.close()
        for close in self._closers:
            close()
        self.peers.close()
        self._fail_open()

    def _stop_at_exit(self) -> None:
        self.failures.close("the interpreter is exiting, so the exchange")
        self._fail_open()

    # --- on any thread ----------------------------------------------------------------------------

    @property
    def error(self) -> GradwireError | None:
        return self.failures.error

    @property
    def has_open_work(self) -> bool:
        return bool(self._open)

    @property
    def _is_over(self) -> bool:
        return self._has_failed_step or self.failures.is_final

    def attempt(self, work: Pending, job: Job) -> None:
        try:
            if not self.failures.is_final:
                job()
        except BaseException as error:  # Nothing may end the thread while work is open.
            self.abort(error, work.where)

    def finish(self, work: Pending) -> None:
        """End work. After a failure it stays open until the step's end has found the cause."""
        self.peers.last_progress = time.monotonic()
        work.stage = Stage.DELIVERED
        if self.error is None:
            self._end(work)

    def _end(self, work: Pending) -> None:
        with self._lock:
            if work in self._open:
                self._open.remove(work)
        work.end()

    def fail_step(self) -> None:
        """Fail the open work of a step that all ranks have ended in order."""
        self._has_failed_step = True
        self._fail_open()

    def abort(self, error: BaseException, where: str | None = None) -> None:
        """Give up the group for good."""
        self.failures.abort(error, self.where if where is None else where)
        self._fail_open()
        for job in self.on_abort:
            job()

    def abort_later(self, work: Pending, error: Exception) -> None:
        """Abort on the communication thread, because a backend's own thread must not block."""
        self.engine.submit(partial(self.abort, error, work.where))

    def final_error(self) -> GradwireError:
        return self.failures.exception(self._context.error_hint)

    def _check_open(self) -> bool:
        """Fail the work that is overdue, and tell whether any is still being waited for."""
        with self._lock:
            awaited = [(work.awaited_since, work) for work in self._open if work.awaited_since]
        if awaited and self.failures.is_final:
            self._fail_open()
        elif awaited:
            since, oldest = min(awaited, key=lambda pair: pair[0])
            try:
                self.failures.check_progress(since, any(w.needs_all_ranks for _, w in awaited))
            except CollectiveError as error:
                self.abort(CollectiveError(f"{error} ({oldest.stage.value})"), oldest.where)
        return bool(awaited)

    def _fail_open(self) -> None:
        with self._lock:
            open_work, self._open = self._open, []
            error = self.final_error()  # Whoever gets this error may call reset() at once.
        for work in reversed(open_work):  # The step thus ends before its first error is seen.
            work.end(error)
