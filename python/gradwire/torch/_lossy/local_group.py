"""How the ranks of a node share a lossy method under ``local_group``.

Each parameter has one coder on every node: the rank that gets the node's sum, compresses it and
keeps its residual. A parameter that would leave one rank with too much of the work, such as a
language model's embedding, is cut into slices of rows, one for each rank.
"""

from __future__ import annotations

import math
import struct
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch

from gradwire import _core
from gradwire.errors import ArgumentError
from gradwire.torch._comm.ranks import Ranks
from gradwire.torch._layout import Shape

_NO_DELAY = [0, 0]
_LEAST_SLICED: int = _core.LEAST_SLICED


class LocalGroup:
    def __init__(
        self,
        peers: Ranks,
        sets: Sequence[Mapping[str, int]],
        spans_model: bool,
        shares: bool,
        can_slice: Callable[[str, int], bool],
    ) -> None:
        """sets: elements by parameter, in the model's order. Each set is balanced by itself.

        spans_model: of the method.
        shares: all ranks of a node code, and not only its first.
        can_slice: whether the method works on so many slices of a parameter.
        """
        self._peers, self._names = peers, sorted(name for sizes in sets for name in sizes)
        self.nodes = peers.nodes.numbers
        self.size = len(peers.nodes.local) if peers.nodes.is_even else 0  #: of all nodes, if one
        #: So many ranks of each node can code.
        self.count = 1 if spans_model else min(map(len, peers.nodes.members))
        #: Only the first rank of each node follows the method's decisions.
        self.first_rank_decides = spans_model and peers.nodes.count < peers.world
        #: The local rank or ``SLICED`` by parameter; 0 for those not named.
        self.coders: dict[str, int] = {}
        self.slices = self.count if shares else 1
        for sizes in sets:
            sliceable = [can_slice(name, self.slices) for name in sizes]
            coders = _core.choose_coders([*sizes.values()], sliceable, self.slices, _LEAST_SLICED)
            self.coders |= reversed(list(zip(sizes, coders, strict=True)))

    def rows(self, name: str, shape: Shape, position: int) -> range:
        return coded_rows(shape, self.coders.get(name, 0), self.slices, position)

    def elements(self, name: str, shape: Shape, position: int) -> slice:
        rows, width = self.rows(name, shape, position), math.prod(shape[1:])
        return slice(rows.start * width, rows.stop * width)

    @property
    def has_slices(self) -> bool:
        return _core.SLICED in self.coders.values()

    def codes(self, name: str, position: int) -> bool:
        return is_coder(self.coders.get(name, 0), self.slices, position)

    def save(self) -> dict[str, Any]:
        saved: dict[str, Any] = {"node_size": self.size, "nodes": list(self.nodes)}
        if any(self.coders.values()):
            saved["coders"] = self.coders
        return saved | ({"slices": self.slices} if self.has_slices else {})

    def moves(self, coders: Mapping[str, int], slices: int) -> bool:
        """Tell whether ``resume`` would give a parameter to other ranks."""
        names = {*coders, *self.coders}
        if any(coders.get(name, 0) != self.coders.get(name, 0) for name in names):
            return True
        return _core.SLICED in coders.values() and slices != self.slices

    def resume(self, coders: Mapping[str, int], slices: int) -> None:
        """Leave the residuals where a checkpoint has them; without ``coders``, on first ranks."""
        self.coders, self.slices = dict(coders), slices

    def check(self, coders: Mapping[str, int], slices: int) -> None:
        """Raise ArgumentError unless ``resume`` can take them."""
        ranks = (slices if coder == _core.SLICED else coder + 1 for coder in coders.values())
        if (needed := max(ranks, default=1)) > self.count:
            raise ArgumentError(
                f"state: its residuals lie on {needed} ranks of each node, but the smallest node "
                f"has {self.count}; resume with the same nodes"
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


def is_coder(coder: int, slices: int, position: int) -> bool:
    """Tell whether a rank of the node codes a parameter, or a slice of it."""
    return position < slices if coder == _core.SLICED else coder == position


def coded_rows(shape: Shape, coder: int, slices: int, position: int) -> range:
    """Return the rows of a parameter that a rank of the node codes. A scalar has one."""
    rows = shape[0] if shape else 1
    if coder != _core.SLICED or position >= slices:
        return range(rows if coder == position else 0)
    return range(*_core.row_slice(rows, position, slices))


def _bits(steps: float) -> int:
    return int(struct.unpack("q", struct.pack("d", steps))[0])
