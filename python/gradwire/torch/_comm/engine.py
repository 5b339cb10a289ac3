"""The communication thread: it runs jobs in order and keeps the exchanges they start in flight."""

from __future__ import annotations

import queue
from collections.abc import Callable, Sequence

import numpy as np

from gradwire import _core
from gradwire.torch._comm.failures import error_of
from gradwire.torch._comm.link import Window
from gradwire.torch._comm.peers import CollectiveError, Peers
from gradwire.torch._comm.threads import Thread

#: Called when an exchange is done, or with the error that has stopped the engine.
Done = Callable[[Exception | None], None]


class Engine:
    """All ranks start the same exchanges in the same order. A group has two channels for engines.

    ``submit`` and ``close`` are for any thread, the other methods for jobs. The engine has no
    deadline of its own: whoever waits for it calls ``Failures.check_progress``.
    """

    def __init__(self, peers: Peers, window: Window, threads: int = 1, channel: int = 0) -> None:
        self._peers, self.channel = peers, channel
        self._multiplexer: _core.TcpMultiplexer | None = _core.TcpMultiplexer(
            peers.tcp,
            channel,
            window.in_flight_bytes,
            window.segment_bytes,
            threads,
            peers.nodes.numbers,
        )
        self._jobs: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._running: dict[int, tuple[_core.Exchange, Done]] = {}
        self._error: Exception | None = None
        self._is_closed = False
        self._wait_s = 0.0
        self._thread = Thread("gradwire-exchange", self._run, self._ask_to_end, self.submit)

    def submit(self, job: Callable[[], None]) -> None:
        """Run a job, which must not raise, once the window has space for what it may start."""
        self._jobs.put(job)
        if (multiplexer := self._multiplexer) is not None:
            multiplexer.interrupt()

    def close(self) -> None:
        """End the threads and free the buffers; exchanges that are in flight fail."""
        self._thread.close()

    def start(self, exchange: _core.Exchange, done: Done) -> None:
        """Put an exchange in flight. What ``done(None)`` raises stops the engine."""
        if self._error is not None:
            raise self._error
        assert self._multiplexer is not None
        self._running[self._multiplexer.start(exchange)] = (exchange, done)

    def drain(self) -> None:
        """Finish all exchanges. A job must do so before it blocks in a collective."""
        while self._running:
            self._advance(has_job=False)
        if self._error is not None:
            raise self._error

    def maximum(self, numbers: Sequence[int]) -> list[int]:
        """Return the elementwise maximum over all ranks. This also finishes all open exchanges."""
        values = np.array(numbers, np.int64)
        exchange = _core.maximum(values.view(np.uint8), self._peers.rank, self._peers.world)
        self.start(exchange, lambda _: None)
        self.drain()
        if (error := error_of(exchange)) is not None:
            raise error
        return [int(value) for value in values]

    def take_wait_s(self) -> float:
        """Return the seconds that exchanges have waited for the network since the last call."""
        waited, self._wait_s = self._wait_s, 0.0
        return waited

    def _ask_to_end(self) -> None:
        self._is_closed = True
        self.submit(lambda: None)

    def _run(self) -> None:
        while self._running or not (self._is_closed and self._jobs.empty()):
            if not self._running or self._advance(has_job=not self._jobs.empty()):
                self._jobs.get()()
        if self._error is not None:
            self._peers.leave()
        self._multiplexer = None

    def _advance(self, *, has_job: bool) -> bool:
        """Let C++ run the exchanges until Python is needed. Returns whether a job should run."""
        assert self._multiplexer is not None
        try:
            if self._is_closed:
                self._peers.leave()
                raise CollectiveError("the exchange has been closed")
            progress = self._multiplexer.advance(has_job)
            self._wait_s += progress.waited_s
            if progress.lost:
                raise CollectiveError(progress.lost)
            for ticket in progress.finished:
                self._running[ticket][1](None)
                del self._running[ticket]
        except Exception as error:
            self._stop(error)
            return False
        return progress.is_ready

    def _stop(self, error: Exception) -> None:
        """Fail the exchanges in flight and all later ones."""
        self._error = error
        running, self._running = self._running, {}
        for _, done in running.values():
            done(error)
