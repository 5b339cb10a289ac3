"""Several TCP connections to one rank, which together carry one ordered stream of messages.

A single connection is slow on a long link: it collapses under slight packet loss, and its socket
buffer limits the bytes per round trip. Here each connection is a Gloo group of two ranks with a
thread for each direction. A sender takes the next chunk of the stream whenever TCP has transmitted
its last one, so slow connections carry less. Receivers put the chunks back in order.
"""

from __future__ import annotations

import json
import struct
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray

from gradwire.torch import _compat
from gradwire.torch._comm import sockets
from gradwire.torch._comm.connection_count import MOST_CONNECTIONS, ConnectionCount, ConnectionPlan
from gradwire.torch._comm.rendezvous import (
    disconnect,
    do_not_preempt,
    first_line,
    is_connected,
    make_devices,
)

if TYPE_CHECKING:
    from gradwire.torch._comm.peers import Peers

Bytes = NDArray[np.uint8]

_HEADER = struct.Struct("<QIII")  # message number, message length, chunk offset, chunk length
_LEAST_CHUNK, _MOST_CHUNK = 2**14, 2**18
_UNSENT_BYTES = 2**15
_FIRST_TAG = 1024
_OFFER_BYTES = 4096
_FOREVER = timedelta(days=3650)  # a wait that times out closes the connection
_GRACE_S = 3.0  # a peer that exits closes some connections while others still deliver
_JOIN_S = 2.0


class Transfer:
    """A send or a receive, which can be waited for like Gloo's."""

    def __init__(self, data: Bytes, number: int) -> None:
        self.data, self.number = data, number
        self.taken = self.moved = 0  #: bytes of a send
        self._error: str | None = None
        self._ended = threading.Event()

    def end(self, error: str | None = None) -> None:
        if not self._ended.is_set():
            self._error = error
            self._ended.set()

    def wait(self, timeout: timedelta) -> None:
        if not self._ended.wait(timeout.total_seconds()):
            raise RuntimeError(f"timed out after {timeout.total_seconds():g} s")
        if self._error is not None:
            raise RuntimeError(self._error)


@dataclass
class _Arrival:
    length: int
    chunks: dict[int, Bytes] = field(default_factory=dict)  #: by offset
    size: int = 0


class Stripes:
    """Both ranks create it with the same tag and number of connections, which open in background.

    Messages are not empty, and may be shorter than their receive buffers.
    """

    def __init__(self, peers: Peers, peer: int, tag: int, plan: ConnectionPlan) -> None:
        self.count = ConnectionCount(plan)
        self._peer = peers.job_ranks[peer]  # as errors name it
        self._side = int(peers.rank < peer)  # the peer's rank in each group
        self._lock = threading.RLock()
        self._wakeups = [threading.Condition(self._lock) for _ in range(plan.most)]
        self._idle: deque[int] = deque()
        self._groups: list[dist.ProcessGroupGloo] = []  #: in the order in which they opened
        self._unsent: deque[Transfer] = deque()
        self._unsent_bytes = 0
        self._sending: set[Transfer] = set()
        self._receiving: deque[Transfer] = deque()
        self._arrivals: dict[int, _Arrival] = {}
        self._sent = self._posted = self._delivered = self._ended_receivers = 0
        self._broken: str | None = None  #: why a connection has closed
        self._error: str | None = None
        self._last_arrival = self._last_probe = time.monotonic()
        self._threads: list[threading.Thread] = []
        peers.stripes.add(self)
        devices = make_devices(peers.interface)
        for index in range(plan.most):
            store = _Swap(peers.backend, peer, _FIRST_TAG + tag * MOST_CONNECTIONS + index)
            self._start(self._run, store, *devices[index % len(devices)], peers.timeout)

    def send(self, data: Bytes) -> Transfer:
        with self._lock:
            transfer = Transfer(data, self._sent)
            self._sent += 1
            if self._error is not None:
                transfer.end(self._error)
                return transfer
            self._sending.add(transfer)
            self._unsent.append(transfer)
            self._unsent_bytes += len(data)
            self._wake_sender()
        return transfer

    def receive(self, data: Bytes) -> Transfer:
        with self._lock:
            transfer = Transfer(data, self._posted)
            self._posted += 1
            self._receiving.append(transfer)
            self._deliver()
        return transfer

    def check(self) -> None:
        """Fail all transfers if a connection has closed; for a caller that waits in vain."""
        if time.monotonic() - max(self._last_arrival, self._last_probe) < _GRACE_S:
            return
        self._last_probe = time.monotonic()
        if self._broken is not None:
            self._fail(self._broken)
        elif not all(is_connected(group, self._side) for group in self._groups[:]):
            self._broken = f"a connection to rank {self._peer} closed during a message"

    def leave(self) -> None:
        """Close the connections, so that transfers fail here and on the peer."""
        self._fail(f"the connections to rank {self._peer} have been closed")
        for group in self._groups[:]:
            disconnect(group)

    def close(self) -> None:
        """Also end the threads: one inside PyTorch aborts an exiting interpreter."""
        self.leave()
        deadline = time.monotonic() + _JOIN_S
        for thread in self._threads:
            thread.join(max(deadline - time.monotonic(), 0))
        self._groups.clear()

    def _start(self, target: Callable[..., None], *arguments: object) -> None:
        thread = threading.Thread(target=target, args=arguments, name="gradwire-link", daemon=True)
        thread.start()
        self._threads.append(thread)

    def _fail(self, reason: str) -> None:
        with self._lock:
            self._error = self._error or reason
            for transfer in (*self._sending, *self._receiving):
                transfer.end(self._error)
            for transfers in (self._sending, self._unsent, self._receiving):
                transfers.clear()
            for wakeup in self._wakeups:
                wakeup.notify()

    # --- a connection's threads -------------------------------------------------------------------

    def _run(
        self,
        store: _Swap,
        device: dist.ProcessGroupGloo.Device,
        listener: sockets.Endpoint | None,
        timeout: timedelta,
    ) -> None:
        do_not_preempt()
        store.listeners = [listener] if listener else []
        group = None
        try:
            group = _compat.gloo_backend(store, 1 - self._side, 2, timeout, [device], threads=0)
            sockets.configure(store.listeners, _UNSENT_BYTES)
            with self._lock:
                index, is_wanted = len(self._groups), self._error is None
                self._groups.append(group)
            if is_wanted:
                self._start(self._send_chunks, index, group)
                self._receive_chunks(group)
            disconnect(group)
        except RuntimeError as error:
            reason = f"a connection to rank {self._peer} failed: {first_line(error)}"
            with self._lock:
                self._ended_receivers += 1
                if group is not None:  # else it has carried nothing, and others stand in
                    self._broken = self._broken or reason
                if self._ended_receivers == self.count.most:
                    self._fail(reason)

    def _send_chunks(self, index: int, group: dist.ProcessGroupGloo) -> None:
        buffer = np.empty(_HEADER.size + _MOST_CHUNK, np.uint8)
        while (chunk := self._take_chunk(index)) is not None:
            transfer, offset, size = chunk
            _HEADER.pack_into(buffer.data, 0, transfer.number, len(transfer.data), offset, size)
            buffer.data[_HEADER.size : _HEADER.size + size] = transfer.data[offset:][:size].data
            try:
                tensor = torch.from_numpy(buffer[: _HEADER.size + size])
                group.send([tensor], self._side, 0).wait(_FOREVER)
            except RuntimeError as error:
                self._fail(f"a connection to rank {self._peer} failed: {first_line(error)}")
                return
            with self._lock:
                transfer.moved += size
                if transfer.moved == len(transfer.data):
                    self._sending.discard(transfer)
                    transfer.end()
            del chunk, transfer  # returns the message's buffer to its pool

    def _take_chunk(self, index: int) -> tuple[Transfer, int, int] | None:
        with self._lock:
            while self._error is None and not (self._unsent and index < self.count.in_use):
                self._wake_sender()
                self._idle.append(index)
                self._wakeups[index].wait()
            if self._error is not None:
                return None
            # Chunks shrink towards the end of the stream, so that all connections finish together.
            share = self._unsent_bytes // (4 * self.count.in_use)
            transfer = self._unsent[0]
            offset, left = transfer.taken, len(transfer.data) - transfer.taken
            size = min(max(share, _LEAST_CHUNK), _MOST_CHUNK, left)
            transfer.taken += size
            self._unsent_bytes -= size
            if size == left:
                self._unsent.popleft()
            is_limited = not self._wake_sender() and bool(self._unsent)
            self.count.record(size, time.monotonic(), is_limited=is_limited)
            return transfer, offset, size

    def _wake_sender(self) -> bool:
        """Wake the connection that has been free for longest, if there is something to send."""
        free = (index for index in self._idle if index < self.count.in_use)
        index = next(free, None) if self._unsent else None
        if index is not None:
            self._idle.remove(index)
            self._wakeups[index].notify()
        return index is not None

    def _receive_chunks(self, group: dist.ProcessGroupGloo) -> None:
        # Gloo holds a send back until it has heard of the receive, which takes a round trip.
        posted: deque[tuple[dist.Work, Bytes]] = deque()

        def post(buffer: Bytes) -> None:
            try:
                posted.append((group.recv([torch.from_numpy(buffer)], self._side, 0), buffer))
            except RuntimeError:
                if not posted:  # else chunks may have arrived before the connection closed
                    raise

        for _ in range(max(8, 128 // self.count.most)):
            post(np.empty(_HEADER.size + _MOST_CHUNK, np.uint8))
        while self._error is None:
            work, buffer = posted.popleft()
            work.wait(_FOREVER)
            self._file_chunk(buffer)
            post(buffer)

    def _file_chunk(self, buffer: Bytes) -> None:
        number, length, offset, size = _HEADER.unpack_from(buffer.data)
        chunk = np.frombuffer(buffer[_HEADER.size :][:size].tobytes(), np.uint8)
        with self._lock:
            self._last_arrival = time.monotonic()
            arrival = self._arrivals.setdefault(number, _Arrival(length))
            is_new = number >= self._delivered and offset not in arrival.chunks
            if not (is_new and length == arrival.length and offset + len(chunk) <= length):
                self._fail(f"a chunk from rank {self._peer} has a damaged header")
                return
            arrival.chunks[offset] = chunk
            arrival.size += len(chunk)
            self._deliver()

    def _deliver(self) -> None:
        while self._receiving:
            arrival = self._arrivals.get(self._delivered)
            if arrival is None or arrival.size < arrival.length:
                break
            if arrival.length > len(self._receiving[0].data):
                self._fail(f"a message from rank {self._peer} exceeds its receive buffer")
                return
            transfer = self._receiving.popleft()
            for offset, chunk in arrival.chunks.items():
                transfer.data.data[offset : offset + len(chunk)] = chunk.data
            del self._arrivals[self._delivered]
            self._delivered += 1
            transfer.end()
        if self._error is not None:
            self._fail(self._error)


class _Swap(dist.Store):
    """The store of a new group of two ranks, in which each sets its address and gets the other's.

    It uses their existing connection: a real store serves one request of a process at a time, so
    that opening many connections would take seconds.
    """

    def __init__(self, backend: dist.ProcessGroupGloo, peer: int, tag: int) -> None:
        super().__init__()
        self.listeners: list[sockets.Endpoint] = []  #: this rank's, and later the peer's too
        self._route: tuple[dist.ProcessGroupGloo, int, int] | None = (backend, peer, tag)
        self._values: dict[str, bytes] = {}

    def set(self, key: str, value: bytes) -> None:
        if self._route is None:
            raise RuntimeError("this version of Gloo needs more than an address; use connections=1")
        (backend, peer, tag), self._route = self._route, None
        offer = bytearray(json.dumps([key, value.hex(), self.listeners]).encode())
        answer = torch.zeros(_OFFER_BYTES, dtype=torch.uint8, device="cpu")
        works = [
            backend.recv([answer], peer, tag),
            backend.send([torch.frombuffer(offer, dtype=torch.uint8)], peer, tag),
        ]
        for work in works:
            work.wait(_FOREVER)
        other_key, other_value, listeners = json.loads(answer.numpy().tobytes().rstrip(b"\0"))
        self._values = {key: value, other_key: bytes.fromhex(other_value)}
        self.listeners += map(tuple, listeners)

    def get(self, key: str) -> bytes:
        return self._values[key]

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Both addresses are known once ``set`` has returned."""
