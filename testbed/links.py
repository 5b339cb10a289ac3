"""Shaped links between emulated hosts on one machine, each host in its own network namespace."""

import contextlib
import os
import re
import socket
import struct
import subprocess
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from testbed.delay_line import Filter, delay_line

INTERFACE = "link0"
#: Debian 12's values, which a namespace would otherwise inherit from the machine.
STOCK_TCP = {
    "tcp_rmem": "4096 131072 6291456",
    "tcp_wmem": "4096 16384 4194304",
    "tcp_slow_start_after_idle": "1",
}
_SUBNET = "10.98.0"
_BURST_KIB = 256
_QUEUE_MS = 15
_RTO_MS = 200
_SEGMENTS_PER_PACKET = 44
_SENT_BYTES = struct.Struct("200xQQ")  # These are tcpi_bytes_sent and tcpi_bytes_retrans.


@dataclass(frozen=True, order=True)
class Link:
    megabits: int
    round_trip_ms: float
    loss_percent: float = 0.0

    @classmethod
    def parse(cls, text: str) -> "Link":
        bandwidth = r"([1-9]\d*(?:\.\d{1,3}(?=g))?)([mg])bit"
        latency = r"(?:\+(\d+(?:\.\d+)?)ms)?"
        match = re.fullmatch(bandwidth + latency + r"(?:\+(\d\d?(?:\.\d+)?)%)?", text)
        if not match:
            raise ValueError(
                f"link {text!r}: expected a form such as 1gbit, 100mbit+40ms or 300mbit+40ms+0.05%"
            )
        megabits = round(float(match[1]) * (1000 if match[2] == "g" else 1))
        return cls(megabits, float(match[3] or 0), float(match[4] or 0))

    @property
    def bandwidth(self) -> str:
        if self.megabits < 1000:
            return f"{self.megabits} Mbit/s"
        return f"{self.megabits / 1000:g} Gbit/s"

    def __str__(self) -> str:
        latency = f", {self.round_trip_ms:g} ms" if self.round_trip_ms else ""
        loss = f", {self.loss_percent:g}% loss" if self.loss_percent else ""
        return self.bandwidth + latency + loss


def address(host: int) -> str:
    return f"{_SUBNET}.{host + 1}"


def loopback_bytes() -> int:
    return int(Path("/proc/net/dev").read_text().partition(" lo:")[2].split()[0])


def tcp_counters(fields: struct.Struct) -> dict[int, tuple[int, ...]]:
    """Return these fields of tcp_info for each of this process's TCP sockets, by descriptor."""
    counters = {}
    for path in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):  # The descriptor has been closed, or is not TCP's.
            if path.is_socket():
                with socket.socket(fileno=os.dup(int(path.name))) as copy:
                    info = copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, fields.size)
                counters[int(path.name)] = fields.unpack(info)
    return counters


def open_socket_bytes() -> int:
    """Return the payload that this process's open TCP sockets have sent, each byte once."""
    return sum(sent - sent_again for sent, sent_again in tcp_counters(_SENT_BYTES).values())


def socket_bytes_by_connection() -> dict[tuple[int, int], int]:
    """Return the same for each connection, by its own port and its peer's."""
    counts = {}
    for descriptor, (sent, sent_again) in tcp_counters(_SENT_BYTES).items():
        # A listener has no peer, and a socket may have been closed meanwhile.
        with contextlib.suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as copy:
            counts[copy.getsockname()[1], copy.getpeername()[1]] = sent - sent_again
    return counts


def on_host(space: str, host: int) -> list[str]:
    """Return the prefix that runs a command in a host's namespace, under the host's own name."""
    rename = ["unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', f"host{host}"]
    return ["ip", "netns", "exec", space, *rename]


def as_named_nodes(spaces: Sequence[str], folder: Path) -> list[list[str]]:
    """Return prefixes for hosts that resolve each other's names, which are node0, node1 and so on.

    The table is written to `folder`. `ip netns exec` keeps its mount from other processes.
    """
    names = [f"node{host}" for host in range(len(spaces))]
    lines = [f"{address(host)} {name}\n" for host, name in enumerate(names)]
    (folder / "hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))
    script = 'hostname "$0" && mount --bind "$1" /etc/hosts && shift && exec "$@"'
    enter = ["unshare", "--uts", "sh", "-c", script]
    return [
        ["ip", "netns", "exec", space, *enter, name, str(folder / "hosts")]
        for space, name in zip(spaces, names, strict=True)
    ]


def on_one_core_each(spaces: Sequence[str]) -> list[list[str]]:
    """Return each host's prefix, which also confines it to a core far from the other hosts'."""
    cores = sorted(os.sched_getaffinity(0))
    return [
        [*on_host(space, host), "taskset", "-c", str(cores[host * len(cores) // len(spaces)])]
        for host, space in enumerate(spaces)
    ]


@contextlib.contextmanager
def network(
    link: Link,
    hosts: int,
    passes: Filter | None = None,
    congestion: str = "cubic",
    remote_bottleneck: bool = False,
) -> Iterator[list[str]]:
    """Yield each host's namespace. Raises RuntimeError if `ip` or `tc` fails.

    Each host's own interface limits its bandwidth, and slows TCP down without dropping packets.
    With `remote_bottleneck`, a link with latency or loss is limited on the path instead, as by a
    router whose queue holds one bandwidth-delay product and drops the rest.
    """
    has_delay_line = bool(link.round_trip_ms or link.loss_percent or passes)
    is_remote = remote_bottleneck and has_delay_line
    with contextlib.ExitStack() as cleanup:
        spaces, switch = _add_namespaces(hosts, cleanup)
        if has_delay_line:
            devices = {space: address(host) for host, space in enumerate(spaces)}
            seconds, loss = link.round_trip_ms / 2e3, link.loss_percent / 100
            line = delay_line(devices, seconds, link.megabits, loss, passes, is_remote)
            cleanup.enter_context(line)
            for space in spaces:
                _run(f"ip link set {space} txqueuelen 10000 netns {space}")
                _run(f"ip -n {space} link set {space} name {INTERFACE}")
        elif hosts > 2:
            _connect_to_switch(spaces, switch, link)
        else:
            _add_veth(spaces[0], spaces[1], INTERFACE)
        for host, space in enumerate(spaces):
            _bring_up(space, host, congestion)
            if not is_remote:
                _shape(space, INTERFACE, link)
        yield spaces


@contextlib.contextmanager
def slowed_network(link: Link, factor: int) -> Iterator[list[str]]:
    """Yield the namespaces of two hosts, between which `link` runs `factor` times more slowly.

    The kernel's clock keeps its speed, so the settings that are times are scaled or turned off.
    """
    slowed = Link(round(link.megabits / factor), link.round_trip_ms * factor)
    with network(slowed, 2) as spaces:
        for space in spaces if factor > 1 else ():
            _shape(space, INTERFACE, slowed, queue_ms=_QUEUE_MS * factor)
            # Linux packs a millisecond's bytes together, which on a fast link is the maximum.
            _set_ipv4(space, "tcp_min_tso_segs", str(_SEGMENTS_PER_PACKET))
            _set_ipv4(space, "tcp_slow_start_after_idle", "0")
            route = f"{_SUBNET}.0/24 dev {INTERFACE} congctl cubic rto_min {_RTO_MS * factor}ms"
            _run(f"ip -n {space} route replace {route}")
        yield spaces


@contextlib.contextmanager
def adjustable_network(
    routed: bool = False, congestion: str = "cubic", burst_kib: int = _BURST_KIB
) -> Iterator[tuple[list[str], Callable[[Link], None]]]:
    """Yield two hosts' namespaces, and a function that sets the bandwidth between them.

    With `routed`, packets queue in a router, where the sender's kernel cannot see them. A bridge
    would not do, because Linux charges a bridged packet to its socket until it is delivered.
    After a pause, `burst_kib` pass at once, whatever the bandwidth is.
    """
    with contextlib.ExitStack() as cleanup:
        spaces, router = _add_namespaces(2, cleanup)
        if routed:
            _connect_to_router(spaces, router)
        else:
            _add_veth(spaces[0], spaces[1], INTERFACE)
        for host, space in enumerate(spaces):
            _bring_up(space, host, congestion)

        def set_bandwidth(link: Link) -> None:
            for host, space in enumerate(spaces):
                owner, device = (router, f"port{host}") if routed else (space, INTERFACE)
                _shape(owner, device, link, burst_kib)

        yield spaces, set_bandwidth


def _add_namespaces(hosts: int, cleanup: contextlib.ExitStack) -> tuple[list[str], str]:
    """Return the hosts' namespaces, and one for what connects them."""
    prefix = f"gw{uuid.uuid4().hex[:8]}"
    spaces, switch = [f"{prefix}-{host}" for host in range(hosts)], f"{prefix}-switch"
    for space in [*spaces, switch]:
        _run(f"ip netns add {space}")
        cleanup.callback(_run, f"ip netns del {space}")
    return spaces, switch


def _bring_up(space: str, host: int, congestion: str) -> None:
    _run(f"ip -n {space} addr add {address(host)}/24 dev {INTERFACE}")
    _run(f"ip -n {space} link set {INTERFACE} up")
    _run(f"ip -n {space} link set lo up")
    _use_stock_tcp(space, address(host), congestion)


def _connect_to_router(spaces: list[str], router: str) -> None:
    """The router answers ARP requests for the hosts, which therefore stay in one subnet."""
    _set_ipv4(router, "ip_forward", "1")
    for host, space in enumerate(spaces):
        _add_veth(space, router, port := f"port{host}")
        _run(f"ip -n {router} link set {port} up")
        _run(f"ip -n {router} addr add {_SUBNET}.254 peer {address(host)} dev {port}")
        _set_ipv4(router, f"conf/{port}/proxy_arp", "1")
        _set_ipv4(router, f"neigh/{port}/proxy_delay", "0")


def _connect_to_switch(spaces: list[str], switch: str, link: Link) -> None:
    """Each port limits what its host receives."""
    _run(f"ip -n {switch} link add name bridge0 up type bridge")
    for host, space in enumerate(spaces):
        _add_veth(space, switch, f"port{host}")
        _run(f"ip -n {switch} link set port{host} master bridge0 up")
        _shape(switch, f"port{host}", link)


def _add_veth(space: str, peer_space: str, peer: str) -> None:
    _run(f"ip -n {space} link add name {INTERFACE} type veth peer name {peer} netns {peer_space}")


def shaping(device: str, link: Link, burst_kib: int = _BURST_KIB, queue_ms: int = _QUEUE_MS) -> str:
    """Return the arguments of `tc` that limit a device's bandwidth."""
    bucket = f"tbf rate {link.megabits}mbit burst {burst_kib}kb latency {queue_ms}ms"
    return f"qdisc replace dev {device} root {bucket}"


def _shape(
    space: str, device: str, link: Link, burst_kib: int = _BURST_KIB, queue_ms: int = _QUEUE_MS
) -> None:
    _run(f"tc -n {space} {shaping(device, link, burst_kib, queue_ms)}")


def _set_ipv4(space: str, name: str, value: str) -> None:
    _run(f"ip netns exec {space} tee /proc/sys/net/ipv4/{name}", value)


def _use_stock_tcp(space: str, own_address: str, congestion: str) -> None:
    for name, value in STOCK_TCP.items():
        _set_ipv4(space, name, value)
    # A namespace's default must be on the machine's list of allowed algorithms; a route's need not.
    for route in (f"{_SUBNET}.0/24", f"local {own_address}"):
        _run(f"ip -n {space} route replace {route} dev {INTERFACE} congctl {congestion}")


def _run(command: str, stdin: str = "") -> None:
    done = subprocess.run(command.split(), input=stdin, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"{command}: {done.stderr.strip()}")
