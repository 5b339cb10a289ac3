"""The segments of a multiplexer, moved by Gloo's point-to-point operations.

Gloo holds a send back until the peer has posted its receive, so receives for a whole window stay
posted, also between steps. Its operations can be waited for but not polled, so a thread per peer
and direction turns their completion into events. Both begin when a route first uses the peer.
On a long link, ``Stripes`` take the place of the group's one connection to a rank of another node.
"""

from __future__ import annotations

import os
import queue
import threading
from collections import defaultdict, deque
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, NoReturn

import torch

from gradwire import _core
from gradwire.errors import GradwireError
from gradwire.torch._comm.link import Window
from gradwire.torch._comm.peers import CollectiveError, Peers, collective_errors
from gradwire.torch._comm.stripes import Stripes

Event = Callable[[], None]

# Time-outs belong to whoever needs a result, who then closes the connections and so ends the wait.
# This margin only frees a thread whose operation Gloo has lost (see Connections.check).
_MARGIN = timedelta(hours=1)
JOIN_S = 2.0
# Gloo's event loop spins while a sender holds the connection's lock, also on a shared core on which
# that sender has been descheduled. A long send therefore begins with a new time slice.
_LONG_SEND_BYTES = 2**18


class Connections:
    """Used by one thread, which also runs the events that are handed to ``notify``."""

    def __init__(
        self,
        peers: Peers,
        multiplexer: _core.Multiplexer,
        tag: int,
        window: Window,
        notify: Callable[[Event], None],
    ) -> None:
        self._peers, self._multiplexer, self._tag = peers, multiplexer, tag
        self._window = window
        self._stripes: dict[int, Stripes] = {}
        self._posted: defaultdict[int, deque[Any]] = defaultdict(deque)
        self._awaited: set[int] = set()
        self._disconnected: set[int] = set()
        start_waiter = partial(_Waiter, notify, peers)
        self._sends: defaultdict[int, _Waiter] = defaultdict(start_waiter)
        self._receives: defaultdict[int, _Waiter] = defaultdict(start_waiter)

    def send(self) -> None:
        """Begin the sends that the multiplexer has ready. Raises CollectiveError."""
        while (segment := self._multiplexer.next_send()) is not None:
            peer, data = segment
            with collective_errors():
                if (stripes := self._stripes_to(peer)) is not None:
                    work = stripes.send(data)
                else:
                    if len(data) > _LONG_SEND_BYTES:
                        os.sched_yield()
                    work = self._peers.backend.send([torch.from_numpy(data)], peer, self._tag)
            self._sends[peer].add(work, partial(self._multiplexer.sent, peer))

    def listen(self) -> None:
        """Wait for peers that owe a message, and only for those: idle threads stay out of Gloo."""
        for peer in self._multiplexer.expected():
            if peer not in self._awaited:
                self._awaited.add(peer)
                with collective_errors():
                    is_striped = self._stripes_to(peer) is not None  # they hold what comes early
                count = 1 if is_striped else self._window.receives(self._peers.nodes.route_peers)
                while len(posted := self._posted[peer]) < count:
                    self._post_receive(peer)
                work, data = posted.popleft()
                self._receives[peer].add(work, partial(self._received, peer, data))

    def check(self) -> None:
        """Raise CollectiveError if an operation is waiting on a closed connection.

        When a connection closes, Gloo fails the operations that have not begun, but never ends
        one that is in transit. It takes two checks, since a completion may be about to be reported.
        """
        waiters = (*self._sends.items(), *self._receives.items())
        for peer in {peer for peer, waiter in waiters if waiter.is_busy}:
            if peer in self._stripes:
                self._stripes[peer].check()
            elif peer in self._disconnected:
                rank = self._peers.job_ranks[peer]
                raise CollectiveError(f"the connection to rank {rank} closed during a message")
            elif not self._peers.is_connected(peer):
                self._disconnected.add(peer)

    def close(self) -> None:
        """End the threads and free the receive buffers."""
        for stripes in self._stripes.values():
            stripes.close()
        for waiter in (*self._sends.values(), *self._receives.values()):
            waiter.close()
        self._posted.clear()

    def _stripes_to(self, peer: int) -> Stripes | None:
        plan, nodes = self._window.connections, self._peers.nodes
        if peer not in self._stripes and plan.most > 1 and nodes.numbers[peer] != nodes.index:
            self._stripes[peer] = Stripes(self._peers, peer, self._tag, plan)
        return self._stripes.get(peer)

    def _received(self, peer: int, _data: Any) -> None:
        self._awaited.remove(peer)
        try:
            self._multiplexer.received(peer)
        except GradwireError as error:
            raise self._peers.renumbered(error) from None
        self._post_receive(peer)

    def _post_receive(self, peer: int) -> None:
        data = self._multiplexer.post_receive(peer)
        try:
            if peer in self._stripes:
                work: Any = self._stripes[peer].receive(data)
            else:
                work = self._peers.backend.recv([torch.from_numpy(data)], peer, self._tag)
        except RuntimeError as error:  # a peer may exit once it has sent its last message
            work = _Refused(str(error))
        self._posted[peer].append((work, data))


class _Refused:
    """A receive that could not be posted; an error only if its message is needed."""

    def __init__(self, reason: str) -> None:
        self._reason = reason

    def wait(self, _timeout: timedelta) -> NoReturn:
        raise RuntimeError(self._reason)


class _Waiter:
    """A thread that waits for operations in their order and reports each as an event."""

    def __init__(self, notify: Callable[[Event], None], peers: Peers) -> None:
        self.is_busy = False
        self._notify, self._peers = notify, peers
        self._queue: queue.SimpleQueue[tuple[Any, Event] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="gradwire-wait", daemon=True)
        self._thread.start()

    def add(self, work: Any, event: Event) -> None:
        self._queue.put((work, event))

    def close(self) -> None:
        self._queue.put(None)
        self._thread.join(JOIN_S)

    def _run(self) -> None:
        while (item := self._queue.get()) is not None:
            work, event = item
            self.is_busy = True
            try:
                work.wait(self._peers.timeout + _MARGIN)
            except RuntimeError as error:
                event = partial(_raise, str(error))
            self.is_busy = False
            del item, work  # returns the buffer to its pool
            self._notify(event)
            del event


def _raise(reason: str) -> None:
    with collective_errors():
        raise RuntimeError(reason)
