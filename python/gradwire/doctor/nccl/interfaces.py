"""Finding the interfaces on which the nodes reach each other.

NCCL chooses its interfaces by their names, and hangs if other nodes cannot connect to them.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import secrets
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from pathlib import Path

from gradwire import _core

#: TCP repeats a lost request to connect after 1 and 3 s.
_REACH_S = 4.0
#: It takes a name for the round and this rank's text, and returns the texts of all ranks.
Gather = Callable[[str, str], list[str]]


@dataclass
class Interfaces:
    """The interfaces of one rank's node, with the fastest first."""

    host: str
    addresses: dict[str, str]
    unreachable: list[str] = field(default_factory=list)

    def blame(self, log: str) -> str | None:
        """Describe an interface from NCCL's log that would explain a failure or a hang."""
        for name in self.unreachable:
            if re.search(rf"[] ]{re.escape(name)}:{re.escape(self.addresses[name])}[<%]", log):
                return f"NCCL uses {name} ({self.addresses[name]}), which other nodes cannot reach"
        if "no socket interface found" in log:
            return "no interface matches NCCL_SOCKET_IFNAME"
        return None


def survey(rank: int, gather: Gather) -> list[Interfaces]:
    """Return every rank's interfaces. Each node's are tried from the two nodes beside it."""
    own, token = Interfaces(socket.gethostname(), _own_addresses()), secrets.token_hex(8)
    with _answering(token) as port:
        offers = list(map(json.loads, gather("addresses", json.dumps([asdict(own), port, token]))))
        ranks = [Interfaces(**fields) for fields, _, _ in offers]
        leader_of = [ranks.index(each) for each in ranks]
        leaders, targets = sorted(set(leader_of)), []
        if rank in leaders:
            beside = {leaders[(leaders.index(rank) + step) % len(leaders)] for step in (-1, 1)}
            targets = [(peer, name) for peer in beside - {rank} for name in ranks[peer].addresses]

        def fails(target: tuple[int, str]) -> bool:
            peer, name = target
            return not _answers(ranks[peer].addresses[name], *offers[peer][1:])

        with ThreadPoolExecutor(64) as pool:
            failed = [t for t, bad in zip(targets, pool.map(fails, targets), strict=True) if bad]
        for text in gather("unreachable", json.dumps(failed)):
            for peer, name in json.loads(text):
                ranks[peer].unreachable.append(name)
    return [ranks[leader] for leader in leader_of]


def advise(ranks: list[Interfaces]) -> str:
    """Return the sentence with a value of NCCL_SOCKET_IFNAME on which all nodes are reachable."""
    best = {}
    for node in ranks:
        names = [name for name in node.addresses if name not in node.unreachable]
        if not names:
            return f"No interface of {node.host} accepts connections: open its ephemeral TCP ports."
        best[node.host] = names[0]
    chosen = sorted(set(best.values()))
    # The second = makes NCCL compare whole names instead of their beginnings.
    if not any(set(chosen) & set(node.unreachable) for node in ranks):
        return f"Set NCCL_SOCKET_IFNAME=={','.join(chosen)} on all nodes, and check again."
    settings = ", ".join(f"NCCL_SOCKET_IFNAME=={name} on {host}" for host, name in best.items())
    return f"Set {settings}, and check again."


def _own_addresses() -> dict[str, str]:
    """NCCL takes the first address of an interface that has the right family."""
    first: dict[str, str] = {}
    for name, address in _core.interface_addresses():
        if os.environ.get("NCCL_SOCKET_FAMILY") != ("AF_INET" if ":" in address else "AF_INET6"):
            first.setdefault(name, address)
    return {name: first[name] for name in sorted(first, key=_preference)}


def _preference(name: str) -> tuple[bool, int]:
    """A host also answers at the address of a bridge or an overlay, so real devices come first."""
    folder = Path("/sys/class/net", name)
    is_real = (folder / "device").exists() or (folder / "bonding").exists()
    try:
        return not is_real, -int((folder / "speed").read_text())
    except (OSError, ValueError):
        return not is_real, 0


@contextlib.contextmanager
def _answering(token: str) -> Iterator[int]:
    """Yield a port on all addresses that sends the token, which no other host would know."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            self.request.sendall(token.encode())

    with socketserver.TCPServer(("", 0), Handler, bind_and_activate=False) as server:
        server.socket.close()
        has_ipv6 = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
        server.socket = socket.create_server(("", 0), family=family, dualstack_ipv6=has_ipv6)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server.socket.getsockname()[1]
        finally:
            server.shutdown()


def _answers(address: str, port: int, token: str) -> bool:
    try:
        with socket.create_connection((address, port), _REACH_S) as connection:
            return connection.recv(len(token)) == token.encode()
    except OSError:
        return False
