"""Choosing the network interface on which a rank accepts Gloo's connections."""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import os
import socket
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from gradwire.errors import ArgumentError

_SIOCGIFFLAGS, _SIOCGIFADDR, _IFF_RUNNING = 0x8913, 0x8915, 0x40  # Linux
_VIRTUAL = ("docker", "virbr", "br-", "veth", "cni")  # bridges that end inside the host


class Choice(NamedTuple):
    """Where a rank listens, and why."""

    address: str  #: "" if only the interface is known
    reason: str
    names: Sequence[str] = ()  #: of the interfaces, if the user has named them

    @property
    def is_loopback(self) -> bool:
        return bool(self.address) and ipaddress.ip_address(self.address).is_loopback

    @property
    def interface(self) -> str:
        found = (name for name, own in addresses().items() if self.address in own)
        return ",".join(self.names) or next(found, "")

    def __str__(self) -> str:
        return f"{self.address or 'an address'} ({self.interface or 'no name'}, {self.reason})"


def first_choice(store_host: str | None) -> Choice:
    """What this rank can tell alone. Raises ArgumentError."""
    if text := os.environ.get("GLOO_SOCKET_IFNAME"):
        names = text.split(",")
        return Choice(addresses().get(names[0], [""])[0], "GLOO_SOCKET_IFNAME", names)
    if text := os.environ.get("NCCL_SOCKET_IFNAME"):
        known = addresses()
        if matches := nccl_matches(text, list(known)):
            return Choice(known[matches[0]][0], "NCCL_SOCKET_IFNAME", matches[:1])
    routed = Choice(_route_to(store_host), "the route to the store")
    if routed.address and not routed.is_loopback:
        return routed
    return Choice("127.0.0.1", "all ranks are on one host")


def final_choice(own: Choice, remote: Sequence[Choice]) -> Choice:
    """Replace a loopback address if there are ranks on other hosts; remote: their first choices.

    The store's own host often reaches it by loopback, as Debian resolves its name to 127.0.1.1.
    """
    if not remote or not own.is_loopback or own.reason == "GLOO_SOCKET_IFNAME":
        return own
    known = addresses()
    # A name of an interface that leads nowhere sorts last.
    names = sorted(
        known, key=lambda name: (name != _default_interface(), name.startswith(_VIRTUAL))
    )
    candidates = [
        *(Choice(_route_to(c.address), "the route to the other ranks") for c in remote[:16]),
        Choice(_route_to(socket.gethostname(), own_only=True), "the host name"),
        *(Choice(known[name][0], "the first interface") for name in names),
    ]
    for choice in candidates:
        if choice.address and not choice.is_loopback:
            return choice
    raise ArgumentError(
        f"host {socket.gethostname()} has only a loopback address, but other ranks are on other "
        "hosts; set GLOO_SOCKET_IFNAME to an interface that they can reach"
    )


def nccl_matches(text: str, names: Sequence[str]) -> list[str]:
    """Apply NCCL's syntax: a list of prefixes, of whole names after "=", to exclude after "^"."""
    excludes, is_exact = text.startswith("^"), text.removeprefix("^").startswith("=")
    patterns = [pattern for pattern in text.lstrip("^=").split(",") if pattern]

    # As in NCCL, the order is that of the interfaces and not that of the list.
    named = [n for n in names if (n in patterns if is_exact else n.startswith(tuple(patterns)))]
    if not excludes:
        return named
    rest = [name for name in names if name not in named]
    return sorted(rest, key=lambda name: (name == "lo", name.startswith(_VIRTUAL)))


def addresses() -> dict[str, list[str]]:
    """The addresses of each running interface that has some, IPv4 first."""
    found: dict[str, list[str]] = {}
    with contextlib.suppress(OSError), socket.socket() as probe:
        for _, name in socket.if_nameindex():
            request = name.encode().ljust(40, b"\0")
            with contextlib.suppress(OSError):
                (flags,) = struct.unpack_from("H", fcntl.ioctl(probe, _SIOCGIFFLAGS, request), 16)
                if flags & _IFF_RUNNING:
                    own = found[name] = []
                    own.append(socket.inet_ntoa(fcntl.ioctl(probe, _SIOCGIFADDR, request)[20:24]))
    for digits, *_, name in _table("if_inet6"):
        address = ipaddress.IPv6Address(int(digits, 16))
        if name in found and not address.is_link_local:
            found[name].append(str(address))
    return {name: own for name, own in found.items() if own}


def host_identity() -> str:
    """Equal for processes that can reach each other by loopback."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return f"{boot} {Path('/proc/self/ns/net').readlink()}"
    except OSError:
        return socket.gethostname()


def _route_to(host: str | None, *, own_only: bool = False) -> str:
    """The local address of packets to a host, or "". Connecting a UDP socket sends nothing."""
    with contextlib.suppress(OSError, UnicodeError):
        found = socket.getaddrinfo(host, 9, type=socket.SOCK_DGRAM) if host else []
        for family, kind, _, _, address in sorted(found, key=lambda entry: entry[0]):  # IPv4 first
            with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
                probe.connect(address)
                own = str(probe.getsockname()[0])
                if not own.startswith("fe80") and (own == address[0] or not own_only):
                    return own
    return ""


def _default_interface() -> str:
    return next((row[0] for row in _table("route") if row[1] == "00000000"), "")


def _table(name: str) -> list[list[str]]:
    try:
        return [line.split() for line in Path("/proc/net", name).read_text().splitlines()]
    except OSError:
        return []
