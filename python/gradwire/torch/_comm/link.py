"""Measuring the link and the CPU, and the settings that follow. None of them changes a result."""

from __future__ import annotations

import contextlib
import math
import os
import statistics
import time
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from gradwire import _core
from gradwire.torch._comm import sockets
from gradwire.torch._comm.connection_count import GAIN, ConnectionPlan
from gradwire.torch._comm.peers import Peers, collective_errors
from gradwire.torch._comm.stripes import Stripes
from gradwire.torch._config.spec import parse_spec

MIB = 2**20
_TAG = 2
_PINGS = 8
_MOST_THREADS = 8
_ONE_CONNECTION = ConnectionPlan()
LONG_S = 0.002  #: a round trip above which one connection may not fill a link
_CLEAR_GAIN = 1.5
_MOST_AT_FIRST = 20  # connections; more cost CPU time, and seldom gain anything
_PROBE_S = 0.3
_RETRANSMISSION_S = 0.25  # TCP's shortest time-out, for which one connection may hold up the stream


@dataclass(frozen=True)
class Window:
    """How much a rank keeps in flight, to all peers together."""

    in_flight_bytes: int
    segment_bytes: int  #: the largest single send
    connections: ConnectionPlan = _ONE_CONNECTION

    def receives(self, peers: int) -> int:
        """Receives to keep posted per peer; segments of a busy link are at least a quarter full."""
        return max(4, -(-4 * self.in_flight_bytes // (self.segment_bytes * max(peers, 1))))


@dataclass(frozen=True)
class Link:
    """What was measured when the ranks joined: the worst of all ranks, the same on each."""

    bytes_per_s: float = math.inf  #: bandwidth in each direction
    round_trip_s: float = 0.0
    level_0_s: float = 0.0  #: seconds to encode and decode a byte at level 0
    level_2_s: float = 0.0
    piece_bytes: int = MIB  #: of values that are encoded and sent at a time
    message_s: float = 1e-4  #: CPU time to send and receive a message, whatever its size
    connections: ConnectionPlan = _ONE_CONNECTION

    @property
    def level(self) -> int:
        """Level 2 saves about 3 % more, so it pays only where its coding time is small."""
        return 2 if self.level_2_s < 0.05 / self.bytes_per_s else 0

    @property
    def is_slow(self) -> bool:
        """Tell whether level 0 takes clearly less time than the third of the bytes it saves."""
        return self.level_0_s < 0.25 / self.bytes_per_s

    def window(self) -> Window:
        """Twice the bandwidth-delay product, with 10 ms more delay for a thread that is busy."""
        wanted = 2 * self.bytes_per_s * (self.round_trip_s + 0.01)
        if self.connections.most > 1:
            wanted += self.bytes_per_s * _RETRANSMISSION_S
        most = 64 * MIB if self.round_trip_s > LONG_S else 8 * MIB  # small windows stay in cache
        least = max(4 * MIB, 2 * self.piece_bytes)
        # A segment holds a piece that does not compress.
        segment_bytes = self.piece_bytes + 2**16
        return Window(int(min(max(wanted, least), most)), segment_bytes, self.connections)

    def with_connections(self, count: int | None) -> Link:
        """Fix the number of connections, unless it is None."""
        return self if count is None else replace(self, connections=ConnectionPlan(count, count))

    def __str__(self) -> str:
        megabits = 8 * self.bytes_per_s / 1e6
        several = f" over {count} connections" if (count := self.connections.first) > 1 else ""
        return f"{megabits:,.0f} Mbit/s{several}, round trip {1e3 * self.round_trip_s:.1f} ms"


def spare_threads(peers: Peers, on_device: bool) -> int:
    """This rank's share of the machine's cores, less those that it trains on; a collective."""
    machine = _core.node_identity().machine >> 1
    ranks = int((peers.all_gather(torch.tensor([machine], device="cpu")) == machine).sum())
    # The group may lack some of the machine's ranks, as that of HSDP's replicas does.
    if (local := os.environ.get("LOCAL_WORLD_SIZE", "")).isdecimal():
        ranks = max(int(local), 1)
    elif on_device and dist.is_initialized() and peers.world < dist.get_world_size():
        ranks = max(ranks, torch.accelerator.device_count())
    cores: int = _core.usable_cores(ranks)
    return min(max(cores - (0 if on_device else int(torch.get_num_threads())), 1), _MOST_THREADS)


def measure_link(peers: Peers, threads: int, connections: int | None = None) -> Link:
    """Measure the link between nodes, or inside the only one. Raises CollectiveError.

    All ranks call it. connections: their number between nodes, if it is not to be chosen.
    """
    if peers.world == 1:
        return Link()
    coding = [seconds / threads for seconds in _coding_s()]
    with collective_errors():
        began = time.process_time()
        round_trip_s = _round_trip_s(peers) if _measures(peers) else 0.0
        measured = [round_trip_s, (time.process_time() - began) / _PINGS, threads, *coding]
        measured.append(sockets.longest_round_trip_s(peers.listeners) or round_trip_s)
        round_trip_s, message_s, most_threads, *coding, latency_s = _worst(peers, measured)
        most = connections or (_most_connections(peers) if latency_s > LONG_S else 1)
        if most == 1 or peers.nodes.count == 1:
            bytes_per_s, plan = _bandwidth(peers, round_trip_s), _ONE_CONNECTION
        else:
            bytes_per_s, plan = _choose_connections(peers, latency_s, most, bool(connections))
    level_0_s, level_2_s = coding
    piece = piece_bytes(bytes_per_s, max(len(_ring(peers)) - 1, most_threads))
    return Link(bytes_per_s, round_trip_s, level_0_s, level_2_s, piece, message_s, plan)


def piece_bytes(bytes_per_s: float, at_once: float) -> int:
    """On a fast link the CPU time per message counts, so pieces grow from 1 to 4 MiB.

    at_once: pieces that the window must hold, one for each peer or coding thread.
    """
    share = min(0.05 * bytes_per_s, 4 * MIB) / at_once
    return next((size for size in (4 * MIB, 2 * MIB) if size <= share), MIB)


def _coding_s() -> list[float]:
    shape = (256, 768)
    values = torch.randn(math.prod(shape), generator=torch.Generator().manual_seed(0), device="cpu")
    data = values.bfloat16().view(torch.uint8).numpy()

    def seconds(level: int) -> float:
        options = parse_spec("lossless").compress_options(level)
        began = time.thread_time()  # other ranks may be starting up on the same cores
        frame = _core.compress(data, "bf16", shape, options)
        _core.decompress_into(np.frombuffer(frame, np.uint8), data, data.size, 1)
        return time.thread_time() - began

    return [min(seconds(level) for _ in range(3)) / data.size for level in (0, 2)]


def _round_trip_s(peers: Peers) -> float:
    """Pass tokens around; two hops are a round trip.

    They are shorter than their receive buffers, as segments will be. Gloo does not document that it
    accepts this, so a version that does not fails here and not in a training step.
    """
    buffers = [_bytes(64) for _ in range(_PINGS)]
    receives = [_receive(peers, buffer) for buffer in buffers]
    token, times = _bytes(8) + 1, []
    for receive in receives:
        _send(peers, token).wait(peers.timeout)
        receive.wait(peers.timeout)
        times.append(time.monotonic())
    if not all(torch.equal(buffer[: len(token)], token) for buffer in buffers):
        raise RuntimeError("this Gloo does not deliver messages shorter than the receive buffer")
    return statistics.median(b - a for a, b in zip(times[1:], times[3:], strict=False))


def _bandwidth(peers: Peers, round_trip_s: float) -> float:
    """Time the second of two back-to-back messages, which excludes latency and burst allowances.

    They grow until one takes two round trips, which it would not during TCP's slow start.
    """
    for size in (MIB // 4, MIB, 4 * MIB, 16 * MIB):
        own_s = _second_message_s(peers, size) if _measures(peers) else 0.0
        (seconds,) = _worst(peers, [own_s])
        if seconds > 2 * round_trip_s and (seconds > 0.05 or size >= 4 * MIB):
            break
    return size / seconds


def _second_message_s(peers: Peers, size: int) -> float:
    incoming, outgoing = _bytes(size), _bytes(size)
    receives = [_receive(peers, incoming) for _ in range(2)]
    began = time.monotonic()
    sends = [_send(peers, outgoing) for _ in range(2)]
    times = []
    for work in (*receives, *sends):
        work.wait(peers.timeout)
        times.append(time.monotonic())
    # A rank that was not scheduled in between sees both arrive at once.
    return max(times[1] - times[0], (times[1] - began) / 8)


def _most_connections(peers: Peers) -> int:
    """Each takes two threads, and those of a node's ranks to all other nodes share its link."""
    sharing = max(peers.nodes.count - 1, 1) * (1 if peers.nodes.is_flat else 2)
    return max(min(48 // sharing, 32), 1)


def _choose_connections(
    peers: Peers, round_trip_s: float, most: int, is_fixed: bool
) -> tuple[float, ConnectionPlan]:
    """Return the bandwidth over several connections, and how many to use."""
    best = _striped_rate(peers, round_trip_s, most, _TAG)
    if is_fixed:
        return best, ConnectionPlan(most, most)
    # TCP recovers from a loss without a time-out only if it has several packets in flight.
    count = min(max(int(best * round_trip_s) // 2**14, 4), most, _MOST_AT_FIRST)
    # Few connections look good on a lossy link too, until they have met their first losses.
    if count >= 8:
        fewer = _striped_rate(peers, round_trip_s, count // 4, _TAG + 1)
        if fewer > _CLEAR_GAIN * best:
            best, count = fewer, count // 4
    most = min(2 * count, most)
    # At several Gbit/s the CPU may be the limit, and a single connection needs no copies.
    # Beyond two ranks, several connections share each link already, and more often cost time.
    prefers_one = best > 250e6 or peers.world > 2
    if prefers_one and GAIN * (single := _bandwidth(peers, round_trip_s)) > best:
        return single, _ONE_CONNECTION
    return best, ConnectionPlan(most, count, max(1.0, 16 * round_trip_s))


def _striped_rate(peers: Peers, round_trip_s: float, count: int, tag: int) -> float:
    """Bytes per second over new connections, with messages that outlast TCP's slow start."""
    with contextlib.ExitStack() as cleanup:
        links: dict[int, Stripes] = {}
        for peer in {_neighbor(peers, 1), _neighbor(peers, -1)} if _measures(peers) else ():
            links[peer] = Stripes(peers, peer, tag, ConnectionPlan(count, count))
            cleanup.callback(links[peer].close)

        def rate(size: int) -> float:
            (seconds,) = _worst(peers, [_striped_message_s(peers, links, size) if links else 0.0])
            return size / max(seconds - round_trip_s / 2, seconds / 2)

        size, wanted_s = MIB // 4, max(_PROBE_S, 5 * round_trip_s)
        rate(1)  # opens the connections
        while size / (best := rate(size)) < wanted_s and size < 32 * MIB:
            size = int(min(1.5 * wanted_s * best, 8 * size, 32 * MIB))
        return max(best, rate(size))  # one retransmission time-out spoils a measurement


def _striped_message_s(peers: Peers, links: dict[int, Stripes], size: int) -> float:
    forward, backward = links[_neighbor(peers, 1)], links[_neighbor(peers, -1)]
    outgoing, incoming = np.zeros(size, np.uint8), np.empty(size, np.uint8)
    began = time.monotonic()
    for transfer in (backward.receive(incoming), forward.send(outgoing)):
        transfer.wait(peers.timeout)
    return time.monotonic() - began


def _measures(peers: Peers) -> bool:
    return peers.rank in _ring(peers)


def _ring(peers: Peers) -> list[int]:
    """The ranks that measure: the first of each node, so that each link carries one stream."""
    nodes = peers.nodes
    return nodes.local if nodes.count == 1 else [members[0] for members in nodes.members]


def _neighbor(peers: Peers, step: int) -> int:
    ring = _ring(peers)
    return ring[(ring.index(peers.rank) + step) % len(ring)]


def _bytes(size: int) -> Any:
    return torch.zeros(size, dtype=torch.uint8, device="cpu")


def _send(peers: Peers, tensor: Any) -> Any:
    return peers.backend.send([tensor], _neighbor(peers, 1), _TAG)


def _receive(peers: Peers, tensor: Any) -> Any:
    return peers.backend.recv([tensor], _neighbor(peers, -1), _TAG)


def _worst(peers: Peers, seconds: list[float]) -> list[float]:
    joined = torch.tensor(seconds, dtype=torch.float64, device="cpu")
    peers.all_reduce(joined, dist.ReduceOp.MAX)
    return [float(value) for value in joined]
