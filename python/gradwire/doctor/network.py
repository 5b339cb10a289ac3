"""What the doctor finds out about the nodes and the link between them."""

from __future__ import annotations

import socket
from dataclasses import dataclass
from pathlib import Path

import torch
import torch.distributed as dist

import gradwire
from gradwire import _core
from gradwire.torch._comm.link import LONG_S, MIB, allow_connections, measure_link, spare_threads
from gradwire.torch._comm.nodes import detect_nodes
from gradwire.torch._comm.peers import Peers

_TCP_SETTINGS = ("tcp_congestion_control", "tcp_rmem", "tcp_wmem", "tcp_slow_start_after_idle")


@dataclass(frozen=True)
class Node:
    """A node, as its first rank sees it."""

    host: str
    ranks: list[int]
    address: str
    interface: str
    interface_reason: str
    device: str
    cores: int
    coding_threads: int  #: the spare cores of each rank, at least 1
    tcp: dict[str, str]
    versions: dict[str, str]


@dataclass(frozen=True)
class Network:
    nodes: list[Node]
    bytes_per_s: float
    round_trip_s: float
    connections: int  #: that gradwire starts with between two ranks


def survey(device: torch.device) -> Network:
    """All ranks of the default group call it, and get the same answer."""
    peers = Peers(None, None)
    try:
        peers.nodes = detect_nodes(peers.all_gather, peers.rank)
        threads = spare_threads(peers, device.type != "cpu")
        allow_connections(peers, None)
        link = measure_link(peers, threads)
        own = _own_node(peers, device, threads)
    finally:
        peers.close()
    ranks = [own] * peers.world
    dist.all_gather_object(ranks, own)
    nodes = [ranks[members[0]] for members in peers.nodes.members]
    return Network(nodes, link.bytes_per_s, link.round_trip_s, link.connections)


def tcp_limits(network: Network, backend_bytes_per_s: float) -> list[dict[str, str]]:
    """The TCP settings that hold a single connection back on this link, each with its remedy."""
    settings = [node.tcp for node in network.nodes if len(node.tcp) == len(_TCP_SETTINGS)]
    if len(network.nodes) == 1 or not settings or network.round_trip_s < LONG_S:
        return []
    limits = []
    # The kernel keeps about half of a receive buffer for its own bookkeeping.
    window = min(
        min(int(tcp["tcp_wmem"].split()[-1]), int(tcp["tcp_rmem"].split()[-1]) // 2)
        for tcp in settings
    )
    product = network.bytes_per_s * network.round_trip_s
    if window < product:
        size = MIB << int(4 * product / MIB).bit_length()
        megabits = 8e-6 * window / network.round_trip_s
        limits.append(
            (
                f"Socket buffers limit one connection to about {megabits:,.0f} Mbit/s.",
                f'net.ipv4.tcp_rmem="4096 131072 {size}" net.ipv4.tcp_wmem="4096 16384 {size}"',
            )
        )
    if any(tcp["tcp_slow_start_after_idle"] != "0" for tcp in settings):
        limits.append(
            (
                "A connection starts slowly again after every pause between steps.",
                "net.ipv4.tcp_slow_start_after_idle=0",
            )
        )
    algorithms = {tcp["tcp_congestion_control"] for tcp in settings} - {"bbr"}
    if algorithms and backend_bytes_per_s < min(product, window) / network.round_trip_s / 2:
        limits.append(
            (
                f"Your backend uses little of the link; {min(algorithms)} backs off at each loss.",
                "net.ipv4.tcp_congestion_control=bbr",
            )
        )
    return [{"limit": limit, "remedy": f"sysctl -w {remedy}"} for limit, remedy in limits]


def _own_node(peers: Peers, device: torch.device, threads: int) -> Node:
    files = (Path("/proc/sys/net/ipv4", name) for name in _TCP_SETTINGS)
    return Node(
        host=socket.gethostname(),
        ranks=peers.nodes.local,
        address=peers.interface.address,
        interface=peers.interface.interface,
        interface_reason=peers.interface.reason,
        device=torch.cuda.get_device_name(device) if device.type == "cuda" else device.type,
        cores=_core.usable_cores(),
        coding_threads=threads,
        tcp={file.name: " ".join(file.read_text().split()) for file in files if file.exists()},
        versions={"gradwire": gradwire.__version__, "torch": str(torch.__version__)},
    )
