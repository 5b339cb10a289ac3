"""The communication thread: it runs jobs in order and keeps the exchanges they start in flight."""

from __future__ import annotations

import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

from gradwire import _core
from gradwire.errors import GradwireError
from gradwire.torch._comm.connections import JOIN_S, Connections, Event
from gradwire.torch._comm.failures import POLL_S, error_of
from gradwire.torch._comm.link import Window
from gradwire.torch._comm.peers import CollectiveError, Peers

#: Called when an exchange is done, or with the error that has stopped the engine.
Done = Callable[[Exception | None], None]


class Engine:
    """All ranks start the same exchanges in the same order; engines of one group differ in tag.

    ``submit`` and ``close`` are for any thread, the other methods for jobs. The engine has no
    deadline of its own: whoever waits for it calls ``Failures.check_progress``.
    """

    def __init__(self, peers: Peers, window: Window, threads: int = 1, tag: int = 0) -> None:
        self._peers, self._window, self._tag = peers, window, tag
        self._multiplexer = _core.Multiplexer(
            peers.rank,
            peers.world,
            window.in_flight_bytes,
            window.segment_bytes,
            threads,
            peers.nodes.numbers,
        )
        self._connections: Connections | None = None
        self._events: queue.SimpleQueue[Event] = queue.SimpleQueue()
        self._jobs: deque[Event] = deque()
        self._running: dict[int, tuple[_core.Exchange, Done]] = {}
        self._error: Exception | None = None
        self._is_closed = False
        self._wait_s = 0.0
        self._thread = threading.Thread(target=self._run, name="gradwire-exchange", daemon=True)
        self._thread.start()

    def submit(self, job: Event) -> None:
        """Run a job, which must not raise, once the window has room for what it may start."""
        self._events.put(partial(self._jobs.append, job))

    def close(self) -> None:
        """End the threads and free the buffers; exchanges that are in flight fail."""
        self._events.put(self._shut_down)
        if threading.current_thread() is not self._thread:
            self._thread.join(JOIN_S)  # a thread inside PyTorch aborts an exiting interpreter

    def start(self, exchange: _core.Exchange, done: Done) -> None:
        """Put an exchange in flight. What ``done(None)`` raises stops the engine."""
        if self._error is not None:
            raise self._error
        if self._connections is None:
            self._connections = Connections(
                self._peers, self._multiplexer, self._tag, self._window, self._events.put
            )
        self._running[self._multiplexer.start(exchange)] = (exchange, done)

    def drain(self) -> None:
        """Finish all exchanges. A job must do so before it blocks in a collective."""
        while self._running:
            if not self._advance():
                self._wait()
        if self._error is not None:
            raise self._error

    def maximum(self, numbers: Sequence[int]) -> list[int]:
        """Return the elementwise maximum over all ranks, after half a round trip."""
        values = np.array(numbers, np.int64)
        exchange = _core.maximum(values.view(np.uint8), self._peers.rank, self._peers.world)
        self.start(exchange, lambda _: None)
        self.drain()
        if (error := error_of(exchange, self._peers)) is not None:
            raise error
        return [int(value) for value in values]

    def take_wait_s(self) -> float:
        """Return the seconds that exchanges have waited for the network since the last call."""
        waited, self._wait_s = self._wait_s, 0.0
        return waited

    def _run(self) -> None:
        while self._jobs or not self._is_closed:
            if self._advance():
                continue
            if self._jobs and (not self._running or self._multiplexer.has_room()):
                self._jobs.popleft()()
            elif not self._is_closed:
                self._wait()
        if self._connections is not None:
            self._connections.close()
        del self._connections, self._multiplexer

    def _advance(self) -> bool:
        """Do some of what needs no waiting; False if there was nothing."""
        has_moved = False
        while not self._events.empty():
            self._handle(self._events.get())
            has_moved = True
        if not self._running or self._connections is None:
            return has_moved
        try:
            has_moved |= self._progress()
            self._connections.send()
            self._connections.listen()
            while (ticket := self._multiplexer.next_finished()) is not None:
                self._running[ticket][1](None)
                del self._running[ticket]
                has_moved = True
        except Exception as error:
            self.stop(error)
            return True
        if has_moved:
            self._peers.last_progress = time.monotonic()
        return has_moved

    def _progress(self) -> bool:
        try:
            return bool(self._multiplexer.progress())
        except GradwireError as error:
            raise self._peers.renumbered(error) from None

    def _wait(self) -> None:
        began = time.monotonic()
        while True:
            try:
                event = self._events.get(timeout=POLL_S if self._running else None)
                break
            except queue.Empty:
                assert self._connections is not None
                self._handle(self._connections.check)
                if not self._running:
                    return
        if self._running:
            self._peers.last_progress = time.monotonic()
            self._wait_s += self._peers.last_progress - began
        self._handle(event)

    def _handle(self, event: Event) -> None:
        try:
            event()
        except Exception as error:
            self.stop(error)

    def stop(self, error: Exception) -> None:
        """Fail the exchanges in flight and all later ones."""
        self._error = self._error or error
        running, self._running = self._running, {}
        for _, done in running.values():
            done(self._error)

    def _shut_down(self) -> None:
        self._is_closed = True
        if self._running or self._error is not None:
            self._peers.leave()
        self.stop(CollectiveError("the exchange has been closed"))
