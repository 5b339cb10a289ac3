"""Options of the TCP sockets that Gloo opens for gradwire.

Gloo does not expose its sockets, so they are found among the process's open files. One end of each
is a listening address of our own devices, which tells them from the user's. Where open files
cannot be listed, no option is set and everything else works.
"""

from __future__ import annotations

import contextlib
import os
import socket
import stat
import struct
import threading
from collections.abc import Callable, Collection, Iterator
from typing import TypeVar

Endpoint = tuple[str, int]

KEEP_ALIVE_S = 25  #: below the 30 s after which the most impatient NATs forget a connection
_MOST_PROBES = 127  # Linux's limit; an outage is for the exchange's time-out to judge
_MIN_RTT = struct.Struct("148xI")  # tcpi_min_rtt in struct tcp_info
_Result = TypeVar("_Result")
_creating = threading.Lock()


def with_listener(create: Callable[[], _Result]) -> tuple[_Result, Endpoint | None]:
    """Create a Gloo device, and return it with the address that it listens on, if that is clear."""
    with _creating:
        before = _listeners()
        device = create()
        new = _listeners() - before
    return device, new.pop() if len(new) == 1 else None


def configure(listeners: Collection[Endpoint], unsent_bytes: int | None = None) -> None:
    """Turn on keep-alives for the connections to and from these addresses.

    unsent_bytes: a send then completes only when TCP has transmitted all but about so many bytes.
    """
    options = {"TCP_KEEPIDLE": KEEP_ALIVE_S, "TCP_KEEPINTVL": KEEP_ALIVE_S}
    options["TCP_KEEPCNT"] = _MOST_PROBES
    if unsent_bytes is not None:
        options["TCP_NOTSENT_LOWAT"] = unsent_bytes
    for own in _sockets_of(listeners):
        with contextlib.suppress(OSError):
            own.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for name in filter(lambda name: hasattr(socket, name), options):
                own.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), options[name])


def longest_round_trip_s(listeners: Collection[Endpoint]) -> float | None:
    """Among these connections, as Linux has measured it; a busy CPU does not add to that."""
    microseconds = []
    for own in _sockets_of(listeners):
        with contextlib.suppress(AttributeError, OSError, struct.error):
            info = own.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _MIN_RTT.size)
            microseconds += [value for value in _MIN_RTT.unpack(info) if 0 < value < 2**32 - 1]
    return max(microseconds) / 1e6 if microseconds else None


def _sockets_of(listeners: Collection[Endpoint]) -> Iterator[socket.socket]:
    for own in _tcp_sockets():
        with contextlib.suppress(OSError):
            if own.getpeername()[:2] in listeners or own.getsockname()[:2] in listeners:
                yield own


def _listeners() -> set[Endpoint]:
    found = set()
    for own in _tcp_sockets():
        with contextlib.suppress(OSError):
            if own.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                found.add(own.getsockname()[:2])
    return found


def _tcp_sockets() -> Iterator[socket.socket]:
    """Yield duplicates, which stay the same socket if another thread closes the original."""
    try:
        numbers = [int(name) for name in os.listdir("/dev/fd")]
    except OSError:
        return
    for number in numbers:
        if (own := _duplicate(number)) is not None:
            with own:
                kind = own.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE)
                if own.family in (socket.AF_INET, socket.AF_INET6) and kind == socket.SOCK_STREAM:
                    yield own


def _duplicate(number: int) -> socket.socket | None:
    try:
        # Closing the duplicate of a regular file would release the process's locks on it.
        if not stat.S_ISSOCK(os.fstat(number).st_mode):
            return None
        copy = os.dup(number)
    except OSError:
        return None
    try:
        # Under setdefaulttimeout(), Python would make a blocking socket non-blocking for its owner
        # too, unless it is told that the socket is so already.
        kind = socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0)
        return socket.socket(type=kind, fileno=copy)
    except OSError:
        os.close(copy)
        return None
