"""Trial connections between nodes, which also reveal a path that drops large packets.

A tunnel or an overlay with a smaller MTU than the hosts' can drop full-sized packets without
notice. Connections then open and short messages arrive, but the first long message hangs.
"""

from __future__ import annotations

import contextlib
import secrets
import socket
import socketserver
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

#: TCP repeats a lost request to connect after 1 and 3 s.
_WAIT_S = 4.0
#: This is more than one jumbo frame, and fits into a new socket's buffer.
_LONG_BYTES = 12_000
#: These are the MTUs of common tunnels and overlays, and the smallest that IPv4 allows.
_PACKET_SIZES = (8900, 1500, 1480, 1450, 1420, 1400, 1360, 1280, 576)


class Target(NamedTuple):
    port: int
    token: str  #: No other host would know it.


class Outcome(NamedTuple):
    is_reachable: bool
    #: If the path drops larger packets, this is the largest size that has arrived.
    largest_packet: int | None = None


@contextlib.contextmanager
def answering() -> Iterator[Target]:
    """Answer probes on all addresses of this host."""
    token = secrets.token_hex(8)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with contextlib.suppress(OSError):
                self.request.settimeout(_WAIT_S)
                self.request.sendall(token.encode())
                # The long answer waits for a request, so the token has a packet of its own.
                if self.request.recv(1):
                    self.request.sendall(bytes(_LONG_BYTES))

    with socketserver.ThreadingTCPServer(("", 0), Handler, bind_and_activate=False) as server:
        server.socket.close()
        has_ipv6 = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
        server.socket = socket.create_server(("", 0), family=family, dualstack_ipv6=has_ipv6)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield Target(server.socket.getsockname()[1], token)
        finally:
            server.shutdown()


def probe(address: str, target: Target) -> Outcome:
    connects, is_whole = _fetch(address, target, None)
    if is_whole or not connects:
        return Outcome(connects)
    # Full-sized packets get a second chance, so that a busy host is not taken for a small MTU.
    sizes = (None, *_PACKET_SIZES)
    with ThreadPoolExecutor(len(sizes)) as pool:
        results = pool.map(lambda size: _fetch(address, target, size)[1], sizes)
        arrived = [size for size, is_whole in zip(sizes, results, strict=True) if is_whole]
    return Outcome(True, arrived[0] if arrived else None)


def _fetch(address: str, target: Target, packet_size: int | None) -> tuple[bool, bool]:
    """Return whether the token arrives, and whether the long answer does too."""
    has_token = False
    with contextlib.suppress(OSError):
        family, *_, place = socket.getaddrinfo(address, target.port, type=socket.SOCK_STREAM)[0]
        with socket.socket(family) as connection, connection.makefile("rb") as stream:
            if packet_size:
                headers = 60 if family == socket.AF_INET6 else 40
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, packet_size - headers)
            connection.settimeout(_WAIT_S)
            connection.connect(place)
            if has_token := stream.read(len(target.token)) == target.token.encode():
                connection.sendall(b"?")
                return True, len(stream.read(_LONG_BYTES)) == _LONG_BYTES
    return has_token, False
