"""Finding the interfaces on which the nodes reach each other.

NCCL chooses its interfaces by their names and Gloo by the host's name. Both hang if other nodes
cannot connect to them.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass, field
from pathlib import Path

import torch.distributed as dist

from gradwire import _core
from gradwire.doctor import probes
from gradwire.errors import GradwireError, TransportError

#: A request to the store with so many characters fits into the smallest packet.
_PART = 400


@dataclass
class Interfaces:
    """The interfaces of one rank's node, with the fastest first."""

    host: str
    addresses: dict[str, str]
    unreachable: list[str] = field(default_factory=list)
    #: For each interface whose path drops larger packets, this has the largest that arrived.
    largest_packet: dict[str, int] = field(default_factory=dict)
    #: Another node has the same address as each of these, as with a container bridge.
    duplicates: list[str] = field(default_factory=list)
    gloo: str | None = None  #: This is the interface on which PyTorch's Gloo would listen.

    @property
    def usable(self) -> list[str]:
        return [name for name in self.addresses if name not in self.unusable]

    @property
    def unusable(self) -> list[str]:
        return [*self.unreachable, *self.largest_packet]

    def describe(self, name: str) -> str:
        """Say why other nodes cannot use this interface."""
        start = f"{name} ({self.addresses[name]})" if name in self.addresses else name
        if size := self.largest_packet.get(name):
            return f"{start}, whose path delivers packets of {size} bytes but drops larger ones"
        if name in self.duplicates:
            return f"{start}, whose address another node has too"
        return f"{start}, which other nodes cannot reach"

    def blame(self, log: str) -> str | None:
        """Describe an interface from NCCL's log that would explain a failure or a hang."""
        for name in self.unusable:
            if re.search(rf"[] ]{re.escape(name)}:{re.escape(self.addresses[name])}[<%]", log):
                return f"NCCL uses {self.describe(name)}"
        if "no socket interface found" in log:
            return "no interface matches NCCL_SOCKET_IFNAME"
        return None


def gather(store: dist.Store, rank: int, world: int, name: str, own: str) -> list[str]:
    """Return the texts of all ranks. They travel in parts, in case large packets are dropped."""
    for i in range(len(own) // _PART + 1):
        store.set(key := f"{name}/{rank}/{i}", own[i * _PART : (i + 1) * _PART])
        store.wait([key])  # Otherwise TCP could join the parts again.

    def text_of(each: int) -> str:
        parts: list[str] = []
        while not parts or len(parts[-1]) == _PART:
            try:
                parts.append(store.get(f"{name}/{each}/{len(parts)}").decode())
            except RuntimeError as error:
                raise TransportError(f"no answer from rank {each}: {error}") from error
        return "".join(parts)

    return list(map(text_of, range(world)))


def leave(store: dist.Store, rank: int, world: int) -> None:
    """Keep rank 0, with which the store may end, until the others have no more use for it."""
    store.set(f"left/{rank}", "")
    for each in range(world if rank == 0 else 0):
        store.wait([f"left/{each}"])


def survey(store: dist.Store, rank: int, world: int) -> list[Interfaces]:
    """Return every rank's interfaces, after rank 0 has warned of those that would hang a job.

    Raises TransportError on all ranks if a node can only be reached with small packets.
    """
    ranks = _probe_nodes(store, rank, world)
    nodes = [node for i, node in enumerate(ranks) if ranks.index(node) == i]
    for warning in warnings(nodes) if rank == 0 else ():
        sys.stderr.write(f"Warning: {warning}\n")
    if stuck := [node.host for node in nodes if node.largest_packet and not node.usable]:
        leave(store, rank, world)
        raise TransportError(f"large packets from {', '.join(stuck)} are lost; lower the MTU")
    return ranks


def warnings(nodes: list[Interfaces]) -> list[str]:
    lines = []
    for node in nodes if len(nodes) > 1 else ():
        lines += [
            f"{node.host} has {node.describe(name)}. Jobs hang on it. Lower its MTU on all nodes: "
            f"ip link set {name} mtu {size}"
            for name, size in node.largest_packet.items()
        ]
        if node.usable and node.gloo and not set(node.gloo.split(",")) <= set(node.usable):
            wrong = next(name for name in node.gloo.split(",") if name not in node.usable)
            lines.append(
                f"on {node.host}, PyTorch's Gloo listens on {node.describe(wrong)}. A job with a "
                f"Gloo group needs GLOO_SOCKET_IFNAME={node.usable[0]} there."
            )
    return lines


def _probe_nodes(store: dist.Store, rank: int, world: int) -> list[Interfaces]:
    """Each node's interfaces are tried from the two nodes beside it."""
    own = Interfaces(socket.gethostname(), _own_addresses())
    with probes.answering() as target:
        offer = json.dumps([asdict(own), target])
        offers = list(map(json.loads, gather(store, rank, world, "addresses", offer)))
        ranks = [Interfaces(**fields) for fields, _ in offers]
        leader_of = [ranks.index(each) for each in ranks]
        leaders, places = sorted(set(leader_of)), []
        if rank in leaders and len(leaders) > 1:
            beside = {leaders[(leaders.index(rank) + step) % len(leaders)] for step in (-1, 1)}
            places = [(peer, name) for peer in beside for name in ranks[peer].addresses]
            with contextlib.suppress(GradwireError):  # Gloo itself explains an unknown name.
                own.gloo = _core.gloo_interface().interface or "lo"

        def try_place(place: tuple[int, str]) -> tuple[int, str, probes.Outcome]:
            peer, name = place
            return *place, probes.probe(
                ranks[peer].addresses[name], probes.Target(*offers[peer][1])
            )

        with ThreadPoolExecutor(64) as pool:
            found = json.dumps([own.gloo, list(pool.map(try_place, places))])
        for each, text in enumerate(gather(store, rank, world, "outcomes", found)):
            ranks[each].gloo, outcomes = json.loads(text)
            for peer, name, (is_reachable, largest_packet) in outcomes:
                if largest_packet:
                    ranks[peer].largest_packet[name] = largest_packet
                elif not is_reachable:
                    ranks[peer].unreachable.append(name)
                    if (
                        name != "lo"
                        and ranks[peer].addresses[name] in ranks[each].addresses.values()
                    ):
                        ranks[peer].duplicates.append(name)
    return [ranks[leader] for leader in leader_of]


def advise(ranks: list[Interfaces]) -> str:
    """Return the sentence with a value of NCCL_SOCKET_IFNAME on which all nodes are reachable."""
    best = {}
    for node in ranks:
        if not node.usable:
            return f"No interface of {node.host} accepts connections: open its ephemeral TCP ports."
        best[node.host] = node.usable[0]
    chosen = sorted(set(best.values()))
    # The second = makes NCCL compare whole names instead of their beginnings.
    if not any(set(chosen) & set(node.unusable) for node in ranks):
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
