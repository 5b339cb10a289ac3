"""The two hops of a reduction, as all-to-alls on one process group.

Each node has a relay for every shard: its member with the owner's local rank, modulo its size.
The first hop brings a node's values to its relays, and the second their sums to the owners.
"""

from __future__ import annotations

from typing import NamedTuple

import torch

from gradwire.torch._comm.nodes import Nodes


class Hop(NamedTuple):
    """Rows by rank."""

    receives: list[int]
    sends: list[int]

    def reversed(self) -> Hop:
        return Hop(self.sends, self.receives)


class Rows:
    """A selection of rows, with its index built on the device: an upload could block the host."""

    def __init__(self, rows: list[int], count: int, device: torch.device) -> None:
        self._index = None
        if rows != list(range(count)):
            numbers = torch.arange(count, device=device)
            self._index = torch.stack([numbers[row] for row in rows])

    def of(self, tensor: torch.Tensor) -> torch.Tensor:
        return tensor if self._index is None else tensor.index_select(0, self._index)


class Route:
    """One rank's part."""

    def __init__(self, nodes: Nodes, rank: int, device: torch.device) -> None:
        ranks = range(world := len(nodes.numbers))
        places = {member: k for members in nodes.members for k, member in enumerate(members)}
        relays = [nodes.local[places[owner] % len(nodes.local)] for owner in ranks]
        own_relays = [members[places[rank] % len(members)] for members in nodes.members]
        relayed = [owner for owner in ranks if relays[owner] == rank]
        by_relay = sorted(ranks, key=relays.__getitem__)
        self.inside = Hop(
            [len(relayed) * (peer in nodes.local) for peer in ranks],
            [relays.count(peer) for peer in ranks],
        )
        self.between = Hop(
            [int(peer in own_relays) for peer in ranks], [int(peer in relayed) for peer in ranks]
        )
        self.relayed = Rows(relayed, world, device)
        self.by_relay = Rows(by_relay, world, device)
        self.by_owner = Rows([by_relay.index(owner) for owner in ranks], world, device)
        #: Sums in the order of the nodes do not depend on the owner.
        self.by_node = Rows([sorted(own_relays).index(r) for r in own_relays], nodes.count, device)
