"""The segments of a multiplexer on plain TCP sockets, moved by the thread that codes them.

On a fast link, a rank without a spare core loses a fifth of its CPU time to Gloo's transport: each
segment wakes three more threads, and Gloo's event loop spins whenever a sender is descheduled.
"""

from __future__ import annotations

import contextlib
import hmac
import json
import os
import secrets
import select
import socket
import struct
import time
from collections import deque
from collections.abc import Callable
from functools import partial

import torch

from gradwire import _core
from gradwire.torch._comm import sockets
from gradwire.torch._comm.peers import CollectiveError, Peers

_LENGTH = struct.Struct("<I")
_HELLO = struct.Struct("<16sI")  # the listener's secret and the caller's rank
_OFFER_BYTES = 256
_CONNECT_S = 3.0


class _Stream:
    """Segments to and from one rank, each behind its length."""

    def __init__(self, peer: int, connection: socket.socket) -> None:
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.peer, self.socket = peer, connection
        self.unsent: deque[tuple[bytes, memoryview]] = deque()
        self._length = bytearray(_LENGTH.size)
        self._missing, self._is_segment = memoryview(self._length), False

    def write(self) -> bool:
        """Tell whether the oldest segment has now been sent. Raises BlockingIOError."""
        length, data = self.unsent[0]
        count = self.socket.sendmsg([length, data])
        if count < len(length) + len(data):
            self.unsent[0] = length[count:], data[max(count - len(length), 0) :]
            return False
        self.unsent.popleft()
        return True

    def read(self, multiplexer: _core.Multiplexer) -> bool:
        """Tell whether a segment has now been received. Raises BlockingIOError."""
        if not (count := self.socket.recv_into(self._missing)):
            raise ConnectionError("closed")
        self._missing = self._missing[count:]
        if len(self._missing):
            return False
        if self._is_segment:
            self._missing, self._is_segment = memoryview(self._length), False
            return True
        (length,) = _LENGTH.unpack(self._length)
        buffer = multiplexer.post_receive(self.peer).data
        if not 0 < length <= len(buffer):
            raise ConnectionError(f"a segment of {length} bytes, 1 to {len(buffer)} allowed")
        self._missing, self._is_segment = buffer[:length], True
        return self.read(multiplexer)


class DirectConnections:
    """Takes the place of ``Connections``. Any thread may call ``wake`` and ``leave``."""

    def __init__(self, connections: dict[int, socket.socket]) -> None:
        self._streams = {peer: _Stream(peer, own) for peer, own in connections.items()}
        self._alarm, self._sleeper = socket.socketpair()
        self._alarm.setblocking(False)

    def bind(
        self, multiplexer: _core.Multiplexer, notify: Callable[[Callable[[], None]], None]
    ) -> None:
        """notify: takes an event for each segment that has been sent or received."""
        self._multiplexer, self._notify = multiplexer, notify

    def send(self) -> None:
        """Send as much as the sockets take. Raises CollectiveError."""
        while (segment := self._multiplexer.next_send()) is not None:
            peer, data = segment
            self._streams[peer].unsent.append((_LENGTH.pack(len(data)), data.data))
        for peer, stream in self._streams.items():
            while stream.unsent and _attempt(peer, stream.write):
                self._notify(partial(self._multiplexer.sent, peer))

    def listen(self) -> None:
        """Read up to one segment from each peer that owes a message. Raises CollectiveError."""
        for peer in self._multiplexer.expected():
            if _attempt(peer, partial(self._streams[peer].read, self._multiplexer)):
                self._multiplexer.received(peer)
                self._notify(lambda: None)

    def wait(self, seconds: float) -> bool:
        """Sleep until a socket is ready or ``wake`` is called; False after the time-out."""
        poll, expected = select.poll(), self._multiplexer.expected()
        poll.register(self._sleeper, select.POLLIN)
        for peer, stream in self._streams.items():
            if events := select.POLLIN * (peer in expected) | select.POLLOUT * bool(stream.unsent):
                poll.register(stream.socket, events)
        ready = dict(poll.poll(1e3 * seconds))
        if self._sleeper.fileno() in ready:
            self._sleeper.recv(4096)
        return bool(ready)

    def wake(self) -> None:
        with contextlib.suppress(OSError):  # it is full of earlier calls, or closed
            self._alarm.send(b"\0")

    def leave(self) -> None:
        """Make transfers fail, here and on the peers."""
        for stream in list(self._streams.values()):
            with contextlib.suppress(OSError):
                stream.socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.leave()  # a forked child, such as a data loader, keeps closed sockets open
        for own in (self._alarm, self._sleeper, *(s.socket for s in self._streams.values())):
            own.close()
        self._streams = {}
        vars(self).pop("_multiplexer", None)


def _attempt(peer: int, move: Callable[[], bool]) -> bool:
    try:
        return move()
    except BlockingIOError:
        return False
    except OSError as error:
        raise CollectiveError(f"the connection to rank {peer} failed: {error}") from error


def connect_directly(peers: Peers) -> DirectConnections | None:
    """All ranks call it. None on all if one cannot connect, or uses more of Gloo than plain TCP."""
    address, secret = peers.interface.address, secrets.token_bytes(16)
    is_plain = os.environ.get("GLOO_DEVICE_TRANSPORT", "TCP") == "TCP"
    connections: dict[int, socket.socket] = {}
    with contextlib.ExitStack() as cleanup:
        offer = None
        if address and is_plain and len(peers.interface.names) < 2:
            with contextlib.suppress(OSError):
                family = socket.AF_INET6 if ":" in address else socket.AF_INET
                listener = cleanup.enter_context(socket.create_server((address, 0), family=family))
                offer = [*listener.getsockname()[:2], secret.hex()]
        text = torch.tensor(list(json.dumps(offer).encode().ljust(_OFFER_BYTES)), device="cpu")
        offers = [json.loads(bytes(row)) for row in peers.all_gather(text).tolist()]
        if not all(offers):
            return None
        on_failure = cleanup.enter_context(contextlib.ExitStack())
        with contextlib.suppress(OSError):
            for peer, (host, port, key) in enumerate(offers[: peers.rank]):
                own = on_failure.enter_context(socket.create_connection((host, port), _CONNECT_S))
                own.sendall(_HELLO.pack(bytes.fromhex(key), peers.rank))
                connections[peer] = own
            deadline = time.monotonic() + _CONNECT_S
            while len(connections) < peers.world - 1 and (left := deadline - time.monotonic()) > 0:
                listener.settimeout(left)
                own = on_failure.enter_context(listener.accept()[0])
                connections[_caller(own, secret, range(peers.rank + 1, peers.world))] = own
        if not peers.all_true(len(connections) == peers.world - 1):
            return None
        on_failure.pop_all()
    sockets.configure({(host, port) for host, port, _ in offers})
    return DirectConnections(connections)


def _caller(connection: socket.socket, secret: bytes, ranks: range) -> int:
    connection.settimeout(_CONNECT_S)
    key, rank = _HELLO.unpack(connection.recv(_HELLO.size).ljust(_HELLO.size, b"\xff"))
    if not hmac.compare_digest(key, secret) or rank not in ranks:
        raise ConnectionError("not a rank of this group")
    return int(rank)
