"""Measuring the link and the CPU, and the settings that follow. None of them changes a result."""

from __future__ import annotations

import math
import os
import statistics
import time
from dataclasses import dataclass, replace

import numpy as np
import torch
import torch.distributed as dist

from gradwire import _core
from gradwire.errors import TransportError
from gradwire.torch._comm.failures import POLL_S
from gradwire.torch._comm.peers import CollectiveError, Peers
from gradwire.torch._config.spec import parse_spec

MIB = 2**20
MOST_CONNECTIONS = 128
_PINGS = 8
_PROBE_BYTES = (MIB // 4, MIB, 4 * MIB, 16 * MIB)
_MOST_THREADS = 8
_XEON_LEVEL_2_S = 1.9e-9  # on one core at 2 GHz, for which C++ knows the times of its lossy coders
LONG_S = 0.002  #: a round trip above which one connection may not fill a link
_MOST_PROBE_BYTES = 128 * MIB
_RETRANSMISSION_S = 0.25  # TCP's shortest time-out, for which one connection may hold up the stream
_MOST_RETRANSMISSION_BYTES = 10 * MIB  # More would push a fast link's window out of the cache.


@dataclass(frozen=True)
class Window:
    """How much a rank keeps in flight, to all peers together."""

    in_flight_bytes: int
    segment_bytes: int  #: the largest single send


@dataclass(frozen=True)
class Link:
    """What was measured when the ranks joined: the worst of all ranks, the same on each."""

    bytes_per_s: float = math.inf  #: bandwidth in each direction
    round_trip_s: float = 0.0
    level_0_s: float = 0.0  #: seconds to encode and decode a byte at level 0
    level_2_s: float = 0.0
    piece_bytes: int = MIB  #: of values that are encoded and sent at a time
    connections: int = 1  #: to a rank on another node, as in use after the measurement

    @property
    def level(self) -> int:
        """Level 2 saves about 3 % more, so it pays only where its coding time is small."""
        return 2 if self.level_2_s < 0.05 / self.bytes_per_s else 0

    @property
    def is_slow(self) -> bool:
        """Tell whether level 0 pays during training, if it saves a third of the bytes."""
        return bool(_core.coding_pays(1 / self.bytes_per_s, self.level_0_s, 2 / 3))

    def lossy_bytes_per_s(self, ranks_per_node: int) -> float:
        """Return a rank's bandwidth relative to its speed of coding, as ``LossyStep`` takes it."""
        if not math.isfinite(self.bytes_per_s):
            return 0.0
        return self.bytes_per_s / ranks_per_node * (self.level_2_s / _XEON_LEVEL_2_S or 1.0)

    def window(self) -> Window:
        """Twice the bandwidth-delay product, with 10 ms more delay for a thread that is busy."""
        wanted = 2 * self.bytes_per_s * (self.round_trip_s + 0.01)
        if self.connections > 1:
            wanted += min(self.bytes_per_s * _RETRANSMISSION_S, _MOST_RETRANSMISSION_BYTES)
        most = 64 * MIB if self.round_trip_s > LONG_S else 8 * MIB  # small windows stay in cache
        least = max(4 * MIB, 2 * self.piece_bytes)
        # A segment holds a piece that does not compress.
        segment_bytes = self.piece_bytes + 2**16
        return Window(int(min(max(wanted, least), most)), segment_bytes)

    def __str__(self) -> str:
        megabits = 8 * self.bytes_per_s / 1e6
        several = f" over {self.connections} connections" if self.connections > 1 else ""
        return f"{megabits:,.0f} Mbit/s{several}, round trip {1e3 * self.round_trip_s:.1f} ms"


@dataclass(frozen=True)
class _Transfer:
    """The result of one timed transfer: the worst of all ranks."""

    seconds: float
    total_s: float  #: for both halves, which busy cores can only lengthen
    connections: int
    is_undecided: bool  #: a sender needs more traffic to choose its number of connections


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


def allow_connections(peers: Peers, connections: int | None) -> None:
    """Fix the number of connections to each rank on another node, or let each sender find it."""
    # A node's connections to all other nodes share its link.
    sharing = max(peers.nodes.count - 1, 1) * (1 if peers.nodes.is_flat else 2)
    most = max(min(48 // sharing, 32), 1)
    peers.tcp.set_sockets(peers.nodes.numbers, connections or 1, connections or most)


def measure_link(peers: Peers, threads: int) -> Link:
    """Measure the link between nodes, or inside the only one. All ranks call it.

    Raises CollectiveError.
    """
    if peers.world == 1:
        return Link()
    measured = [0.0, 0.0]
    if _measures(peers):
        round_trip_s = _round_trip_s(peers)
        latency_s = peers.tcp.min_round_trip_s(_neighbor(peers, 1)) or round_trip_s
        measured = [round_trip_s, latency_s]
    coding = [seconds / threads for seconds in _coding_s()]
    round_trip_s, latency_s, most_threads, level_0_s, level_2_s = _worst(
        peers, [*measured, threads, *coding]
    )
    bytes_per_s, count = _bandwidth(peers, round_trip_s, latency_s > LONG_S)
    piece = piece_bytes(bytes_per_s, max(len(_ring(peers)) - 1, most_threads))
    return Link(bytes_per_s, round_trip_s, level_0_s, level_2_s, piece, count)


def is_still_slow(peers: Peers, link: Link) -> bool:
    """Measure a slow link again, since busy cores may have held up the first measurement.

    All ranks call it, while no exchange is in flight. Raises CollectiveError.
    """
    peers.all_true(True)  # No rank's multiplexer may take a probe for a message.
    for size in _PROBE_BYTES:
        if (total_s := _transfer(peers, size).total_s) > 0.1:
            break
    return replace(link, bytes_per_s=2 * size / total_s).is_slow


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
    """Pass tokens around; two hops are a round trip."""
    times = []
    for _ in range(_PINGS):
        peers.tcp.send_probe(_neighbor(peers, 1), 8)
        times.append(_await_probe(peers))
    return statistics.median(b - a for a, b in zip(times[1:], times[3:], strict=False))


def _bandwidth(peers: Peers, round_trip_s: float, is_long: bool) -> tuple[float, int]:
    """Return the bytes per second and the number of connections."""
    # Transfers grow until one takes two round trips, which it would not during TCP's slow start.
    for size in _PROBE_BYTES:
        last = _transfer(peers, size)
        if last.seconds > 2 * round_trip_s and (last.seconds > 0.05 or size >= 4 * MIB):
            break
    best = rate = size / last.seconds
    # A sender needs at least 25 round trips of traffic to decide on more connections.
    for _ in range(5 if is_long and peers.nodes.count > 1 else 0):
        size = int(min(max(rate * max(15 * round_trip_s, 0.15), MIB / 16), _MOST_PROBE_BYTES))
        before, last = last, _transfer(peers, size)
        is_rising = (rate := size / last.seconds) > 1.2 * best
        best = max(best, rate)
        if last.connections <= before.connections and not is_rising and not last.is_undecided:
            break
    return best, last.connections


def _transfer(peers: Peers, size: int) -> _Transfer:
    """Send ``size`` bytes twice, and time the second half, without latency or burst allowances."""
    own = [0.0] * 4
    if _measures(peers):
        count, began = -(-size // MIB), time.monotonic()
        for _ in range(2 * count):
            peers.tcp.send_probe(_neighbor(peers, 1), size // count)
        times = [_await_probe(peers) for _ in range(2 * count)]
        # A rank that was not scheduled in between sees both halves arrive at once.
        seconds = max(times[-1] - times[count - 1], (times[-1] - began) / 8)
        receiver = _neighbor(peers, 1)
        is_undecided = peers.tcp.is_choosing_sockets(receiver)
        own = [seconds, times[-1] - began, peers.tcp.sockets(receiver), is_undecided]
    seconds, total_s, connections, undecided = _worst(peers, own)
    return _Transfer(seconds, total_s, int(connections), undecided > 0)


def _await_probe(peers: Peers) -> float:
    """Return when the next probe has arrived. It waits in short calls, so that Ctrl-C works."""
    began, limit_s = time.monotonic(), peers.timeout.total_seconds()
    try:
        while (age_s := peers.tcp.await_probe(_neighbor(peers, -1), min(POLL_S, limit_s))) is None:
            if time.monotonic() - began > limit_s:
                raise CollectiveError(f"no progress for {limit_s:.1f} s")
    except TransportError as error:
        raise CollectiveError(str(error)) from None
    return time.monotonic() - age_s


def _measures(peers: Peers) -> bool:
    return peers.rank in _ring(peers)


def _ring(peers: Peers) -> list[int]:
    """The ranks that measure: the first of each node, so that each link carries one stream."""
    nodes = peers.nodes
    return nodes.local if nodes.count == 1 else [members[0] for members in nodes.members]


def _neighbor(peers: Peers, step: int) -> int:
    ring = _ring(peers)
    return ring[(ring.index(peers.rank) + step) % len(ring)]


def _worst(peers: Peers, seconds: list[float]) -> list[float]:
    joined = torch.tensor(seconds, dtype=torch.float64, device="cpu")
    peers.all_reduce(joined, dist.ReduceOp.MAX)
    return [float(value) for value in joined]
