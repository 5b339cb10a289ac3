"""How the ranks of a node share a lossy method under ``local_group``.

Each parameter has one coder on every node: the rank that gets the node's sum, compresses it and
keeps its residual.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Mapping, Sequence

import torch

from gradwire import _core
from gradwire.errors import ArgumentError
from gradwire.torch._comm.peers import Peers

_NO_DELAY = [0, 0]


class LocalGroup:
    def __init__(
        self, peers: Peers, sizes: Mapping[str, int], spans_model: bool, shares: bool
    ) -> None:
        """sizes: elements by parameter, in the model's order. spans_model: of the method.

        shares: all ranks of a node code, and not only its first.
        """
        self._peers, self._names = peers, sorted(sizes)
        self.nodes = peers.nodes.numbers
        self.size = len(peers.nodes.local) if peers.nodes.is_even else 0  #: of all nodes, if one
        self._count = 1 if spans_model else min(map(len, peers.nodes.members))
        #: Only the first rank of each node follows the method's decisions.
        self.first_rank_decides = spans_model and peers.nodes.count < peers.world
        self.coders: dict[str, int] = {}  #: local rank by parameter; 0 for those not named
        # DDP fills its buckets from the last parameter on, so this also balances each bucket.
        loads = [0] * (self._count if shares else 1)
        for name in reversed(list(sizes)):
            self.coders[name] = loads.index(min(loads))
            loads[self.coders[name]] += sizes[name]

    def resume(self, coders: Mapping[str, int]) -> None:
        """Leave the residuals where a checkpoint has them; without ``coders``, on first ranks."""
        self.coders = dict(coders)

    def check(self, coders: Mapping[str, int]) -> None:
        """Raise ArgumentError unless ``resume`` can take them."""
        if (needed := max(coders.values(), default=0) + 1) > self._count:
            raise ArgumentError(
                f"state: its residuals lie on {needed} ranks of each node, but the smallest node "
                f"has {self._count}; resume with the same nodes"
            )

    def leader_lines(self, lines: list[str]) -> list[str]:
        """What ranks compare in place of ``lines``; a collective."""
        if not self.first_rank_decides:
            return lines
        digests = self._peers.all_gather(
            torch.tensor([zlib.crc32(repr(lines).encode())], device="cpu")
        )
        return [f"plan {int(digests[self._peers.nodes.local[0]]):x} (from the same checkpoint?)"]

    def delay_numbers(self, delays: Sequence[_core.LossyDelay]) -> list[int]:
        """Numbers whose maxima are the coders' delays, which all ranks' optimizers must follow."""
        leads = not self.first_rank_decides or self._peers.rank == self._peers.nodes.local[0]
        known = {d.name: [_bits(d.steps), int(d.compensate)] for d in delays if leads}
        return [number for name in self._names for number in known.get(name, _NO_DELAY)]

    def delays(self, joined: Sequence[int]) -> list[_core.LossyDelay]:
        return [
            _core.LossyDelay(name, struct.unpack("d", struct.pack("q", bits))[0], bool(compensate))
            for name, bits, compensate in zip(self._names, joined[::2], joined[1::2], strict=True)
            if bits
        ]


def _bits(steps: float) -> int:
    return int(struct.unpack("q", struct.pack("d", steps))[0])
