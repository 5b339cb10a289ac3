"""Which ranks of a group share a node, and so its link to the other nodes."""

from __future__ import annotations

import hashlib
import itertools
import operator
from collections.abc import Callable, Hashable, Iterable, Sequence

import numpy as np
import torch
import torch.distributed as dist

from gradwire import _core
from gradwire.errors import ArgumentError

#: Returns all ranks' tensors, stacked.
AllGather = Callable[[torch.Tensor], torch.Tensor]


class Nodes:
    """The layout of a group, as one of its ranks sees it."""

    def __init__(self, labels: Iterable[Hashable], rank: int) -> None:
        """labels: by rank, equal for the ranks of a node."""
        #: by rank; nodes are numbered in the order of their first ranks
        self.numbers = _numbered(labels)
        self.members: list[list[int]] = [[] for _ in range(max(self.numbers) + 1)]
        for member, number in enumerate(self.numbers):
            self.members[number].append(member)
        self.count, self.index = len(self.members), self.numbers[rank]
        self.local = self.members[self.index]  #: the ranks of this node
        self.position = self.local.index(rank)
        #: One node, or one rank on each, so that every rank talks to every other.
        self.is_flat = self.count in (1, len(self.numbers))
        self.is_even = len(set(map(len, self.members))) == 1
        self._rank = rank

    def ring_bytes(self, size: int, phases: int = 2) -> int:
        """This rank's share of what a ring over the ranks sends out of its node.

        size: of the whole tensor. phases: 2 for an all-reduce, 1 for one of its halves.
        """
        return _core.ring_bytes(self.numbers, self._rank, size, phases)

    def __str__(self) -> str:
        """As in "8 ranks on 2 nodes (0-3; 4-7)"."""
        nodes = "1 node" if self.count == 1 else f"{self.count} nodes"
        return f"{len(self.numbers)} ranks on {nodes} ({'; '.join(map(_ranges, self.members))})"


def stated_nodes(nodes: object, local_group: object) -> tuple[int, ...] | None:
    """Check the option ``nodes``, and number its nodes. Raises ArgumentError."""
    if nodes is None:
        return None
    if stated_members(local_group) is not None:
        raise ArgumentError('nodes: local_group states the nodes too; use local_group="auto"')
    world = dist.get_world_size()
    labels = list(nodes) if isinstance(nodes, list | tuple | range) else []
    if len(labels) != world or not all(isinstance(label, int | str) for label in labels):
        raise ArgumentError(
            f"nodes must list a node name or number for each of the job's {world} ranks, as in "
            f"[0, 0, 1, 1]; got {nodes!r}"
        )
    return tuple(_numbered(labels))


def stated_members(local_group: object) -> frozenset[int] | None:
    """The job's ranks in a ``local_group``, or None if it names none. Raises ArgumentError."""
    if local_group is None or isinstance(local_group, frozenset):
        return local_group
    if isinstance(local_group, dist.ProcessGroup):
        return frozenset(dist.get_process_group_ranks(local_group))
    if isinstance(local_group, str) and local_group == "auto":
        return None
    raise ArgumentError(
        'local_group must be the process group of this rank\'s node, or "auto"; '
        f"got {local_group!r}"
    )


def detect_nodes(all_gather: AllGather, rank: int, job_ranks: Sequence[int] = ()) -> Nodes:
    """All ranks call it. Raises ArgumentError on all if only some have GRADWIRE_NODE."""
    own = _core.node_identity()
    hashes = np.array([own.label, own.machine, own.host], np.uint64)
    rows = all_gather(torch.from_numpy(hashes.view(np.int64))).numpy().view(np.uint64).tolist()
    return Nodes(_core.find_nodes([_core.NodeIdentity(*row) for row in rows], job_ranks), rank)


def join_members(
    all_gather: AllGather, rank: int, job_ranks: list[int], members: list[int]
) -> Nodes:
    """All ranks call it, each with its node's ranks. Raises ArgumentError on all if they differ."""
    labels = all_gather(torch.tensor(_digest(members), device="cpu").view(1)).view(-1).tolist()
    nodes = Nodes(labels, rank)
    for ranks in nodes.members:
        if _digest(ranks) != labels[ranks[0]]:
            raise ArgumentError(
                f"local_group: that of rank {job_ranks[ranks[0]]} has members that give another "
                "group; every rank must belong to exactly one node"
            )
    return nodes


def _digest(ranks: list[int]) -> int:
    return int.from_bytes(hashlib.sha256(repr(ranks).encode()).digest()[:7], "little")


def _numbered(labels: Iterable[Hashable]) -> list[int]:
    numbers: dict[Hashable, int] = {}
    return [numbers.setdefault(label, len(numbers)) for label in labels]


def _ranges(ranks: list[int]) -> str:
    groups = itertools.groupby(enumerate(ranks), lambda pair: operator.sub(*pair))
    runs = [[rank for _, rank in group] for _, group in groups]
    return ",".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)
