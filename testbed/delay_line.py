"""Latency and packet loss: a thread that forwards packets between TUN devices.

Unlike netem, which some kernels lack, it behaves the same on every machine.
"""

import contextlib
import fcntl
import os
import random
import select
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator

#: Tells whether to deliver an IPv4 packet, or returns other bytes to deliver in its place. As
#: with checksum offload, the receiver does not verify TCP's checksum.
Filter = Callable[[bytes], bool | bytes]

_TUNSETIFF, _TUNSETOFFLOAD = 0x400454CA, 0x400454D0
_TUN_WITH_OFFLOAD_HEADER = 0x5001  # IFF_TUN | IFF_NO_PI | IFF_VNET_HDR
_CHECKSUM_OFFLOAD, _SEGMENTATION_OFFLOAD = 1, 2
_OFFLOAD_HEADER_BYTES = 10
_IPV4_DESTINATION = slice(_OFFLOAD_HEADER_BYTES + 16, _OFFLOAD_HEADER_BYTES + 20)
_MAX_PACKET_BYTES = 2**17
_IDLE_SECONDS = 0.1
_BATCH_SECONDS = 0.0003
_MIN_QUEUE_SECONDS = 0.035  # what the token bucket of a port holds at 100 Mbit/s


@contextlib.contextmanager
def delay_line(
    addresses: dict[str, str],
    seconds: float,
    megabits: int,
    loss: float,
    passes: Filter | None,
    is_bottleneck: bool,
) -> Iterator[None]:
    """Create the named devices and deliver packets to their IPv4 addresses after `seconds`.

    Each packet is dropped with the probability `loss`. `is_bottleneck` says that the senders do not
    limit their own bandwidth.
    """
    # Forwarding runs of segments saves most of the CPU time, but a loss must hit a single one.
    # Single segments are forwarded in batches, which costs less than waking for each.
    by_segment = bool(loss) or is_bottleneck
    offloads = _CHECKSUM_OFFLOAD | (0 if by_segment else _SEGMENTATION_OFFLOAD)
    pause = _BATCH_SECONDS if by_segment else 0.0
    with contextlib.ExitStack() as cleanup:
        devices = {}
        for name, address in addresses.items():
            device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            cleanup.callback(os.close, device)
            request = struct.pack("16sH22x", name.encode(), _TUN_WITH_OFFLOAD_HEADER)
            fcntl.ioctl(device, _TUNSETIFF, request)
            fcntl.ioctl(device, _TUNSETOFFLOAD, offloads)
            devices[socket.inet_aton(address)] = device
        # Even senders that limit their own bandwidth could together exceed the receiver's.
        byte_seconds = 8e-6 / megabits if is_bottleneck or len(devices) > 2 else 0.0
        stop = threading.Event()
        thread = threading.Thread(
            target=_forward, args=(devices, seconds, byte_seconds, loss, passes, pause, stop)
        )
        thread.start()
        cleanup.callback(thread.join)
        cleanup.callback(stop.set)
        yield


def _forward(
    devices: dict[bytes, int],
    seconds: float,
    byte_seconds: float,
    loss: float,
    passes: Filter | None,
    pause: float,
    stop: threading.Event,
) -> None:
    # Each target's packets are due in the order of their arrival.
    in_flight: dict[int, deque[tuple[float, bytes]]] = {fd: deque() for fd in devices.values()}
    last_due = dict.fromkeys(devices.values(), 0.0)
    queue_seconds = max(2 * seconds, _MIN_QUEUE_SECONDS)  # a bandwidth-delay product
    draw = random.Random(0).random
    while not stop.is_set():
        if pause:
            time.sleep(pause)
        now = time.monotonic()
        due = min((line[0][0] for line in in_flight.values() if line), default=now + _IDLE_SECONDS)
        for source in select.select(devices.values(), [], [], max(0.0, due - now))[0]:
            arrival = time.monotonic() + seconds
            for packet in _waiting_packets(source):
                target = devices.get(packet[_IPV4_DESTINATION])
                if target is None or last_due[target] - arrival > queue_seconds or draw() < loss:
                    continue
                verdict = passes is None or passes(packet[_OFFLOAD_HEADER_BYTES:])
                if not verdict:
                    continue
                if isinstance(verdict, bytes):
                    packet = packet[:_OFFLOAD_HEADER_BYTES] + verdict
                last_due[target] = max(arrival, last_due[target]) + len(packet) * byte_seconds
                in_flight[target].append((last_due[target], packet))
        now = time.monotonic()
        for target, line in in_flight.items():
            while line and line[0][0] <= now:
                os.write(target, line.popleft()[1])


def _waiting_packets(device: int) -> Iterator[bytes]:
    with contextlib.suppress(BlockingIOError):
        while packet := os.read(device, _MAX_PACKET_BYTES):
            yield packet
