"""Moves saved residuals and momenta to the ranks that hold their elements in another layout.

src/methods/inheritance.h says which these are, and merges them. This module carries them between
the ranks of a group, which all take part, one array of one parameter at a time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist

from gradwire._core import Inheritance, LossyArray, inherit, open_state
from gradwire.errors import ArgumentError, GradwireError
from gradwire.torch import _compat
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._lossy import saving
from gradwire.torch._session.checkpoint import restart
from gradwire.torch._session.first_rank import warn_of_lost_residuals
from gradwire.torch._session.padded import unpadded

#: By parameter: its shape, that of the padded shard, and the shard's offsets and sizes.
Shards = dict[str, tuple[tuple[int, ...], ...]]


class Holder(NamedTuple):
    """An error-feedback state, and the parts of the parameters that it is for."""

    lossy: LossyReducer
    shards: Shards


class _Part(NamedTuple):
    """One replica's part of a parameter, as ``Inheritance`` takes it."""

    replica: int
    replicas: int
    padded: tuple[int, ...]
    offsets: tuple[int, ...]
    sizes: tuple[int, ...]
    rows: tuple[int, int] | None  #: the first and the number of those that a rank has of it


class _Shard(NamedTuple):
    rank: int  #: that has its arrays now
    whole: tuple[int, ...]
    part: _Part


_Arrays = dict[tuple[str, LossyArray, _Shard], np.ndarray]


@dataclass
class _Inventory:
    """What a rank has received of the checkpoint, and what it needs."""

    worlds: dict[int, int] = field(default_factory=dict)  #: by the rank that saved
    #: each hop's parameter names, and its entry without tensors
    outlines: list[tuple[set[str], dict[str, Any]]] = field(default_factory=list)
    sources: list[tuple[str, LossyArray, _Shard]] = field(default_factory=list)
    targets: dict[str, _Shard] = field(default_factory=dict)


def reshard(
    holders: Sequence[Holder], saved: dict[int, dict[str, Any]], group: dist.ProcessGroup | None
) -> bool:
    """Load the states that the ranks have received. saved: this rank's, by the rank that saved.

    Returns False, and changes nothing, if there are none or they are of another spec.
    """
    arrays: _Arrays = {}
    rank, first = dist.get_rank(group), holders[0].lossy.means
    inventories = _on_all_ranks(lambda: _take_stock(holders, saved, arrays, rank), group)
    outlines = [outline for one in inventories for outline in one.outlines]
    if not outlines or not saving.is_same_spec(first, unpadded(outlines[0][1]["lossy"])):
        return False
    if not (is_of_first_rank := _has_first_rank_alone(inventories)):
        _check_ranks(inventories)
    _check_shapes(inventories)
    _on_all_ranks(lambda: _restart(holders, outlines), group)
    if is_of_first_rank:
        warn_of_lost_residuals()
    else:
        _move(holders, inventories, arrays, group)
    return True


def move_residuals(
    holders: Sequence[Holder],
    saved: dict[int, dict[str, Any]],
    group: dist.ProcessGroup,
    *,
    needs_all: bool,
) -> bool:
    """Do the part of ``reshard`` that remains once each rank has called ``restart`` by itself.

    needs_all: return False, and change nothing, unless every saved state has reached one rank.
    """
    arrays: _Arrays = {}
    rank = dist.get_rank(group)
    inventories = _on_all_ranks(lambda: _take_stock(holders, saved, arrays, rank), group)
    try:
        _check_ranks(inventories)
    except ArgumentError:
        if needs_all:
            return False
    _check_shapes(inventories)
    _move(holders, inventories, arrays, group)
    return True


def _move(
    holders: Sequence[Holder],
    inventories: Sequence[_Inventory],
    arrays: _Arrays,
    group: dist.ProcessGroup | None,
) -> None:
    # Tensor parallelism may replicate a shard. One of the copies is enough.
    sources: dict[tuple[str, LossyArray], dict[_Part, _Shard]] = defaultdict(dict)
    for inventory in inventories:
        for name, kind, shard in inventory.sources:
            sources[name, kind].setdefault(shard.part, shard)
    owners = {name: holder.lossy.means for holder in holders for name in holder.shards}
    dropped: set[str] = set()
    for (name, kind), shards in sources.items():
        targets = [inventory.targets.get(name) for inventory in inventories]
        held = {shard: arrays.get((name, kind, shard)) for shard in shards.values()}
        received = _exchange(held, targets, kind, group)
        if any(values.any() for _, values in received):
            if not (array := owners[name].tensors.writable_array(name, kind)).size:
                dropped.add(name)
                continue
            array[:] = 0
            own = targets[dist.get_rank(group)]
            assert own is not None
            inherit(owners[name].state, name, own.part, kind, received)
        elif not any(targets):
            dropped.add(name)
    if dropped:
        holders[0].lossy.means.warn(
            f"the saved residuals of {', '.join(sorted(dropped))} are dropped, because on this "
            "mesh their shards are sent losslessly or not at all"
        )


def _take_stock(
    holders: Sequence[Holder],
    saved: dict[int, dict[str, Any]],
    arrays: _Arrays,
    rank: int,
) -> _Inventory:
    """Also fills ``arrays`` with views of the sources."""
    inventory = _Inventory({old: one["world"] for old, one in saved.items()})
    for entry in (entry for one in saved.values() for entry in one["hops"]):
        placement, data = entry["placement"], unpadded(entry["lossy"])
        state = open_state(data)
        rest = torch.frombuffer(bytearray(state.without_tensors(data)), dtype=torch.uint8)
        outline = {"lossy": rest, "loop": entry["loop"]}
        if "training" in entry:
            outline["training"] = entry["training"].cpu()
        inventory.outlines.append((set(placement["shards"]), outline))
        rows = entry.get("rows", {})
        for name, shard in _shards(rank, placement["replica"], placement["shards"], rows).items():
            for kind in LossyArray:
                if (array := state.array(name, kind)).any():
                    arrays[name, kind, shard] = array
    inventory.sources = list(arrays)
    for lossy, parts in holders:
        tensors = lossy.means.tensors
        shards = _shards(rank, lossy.means.place, parts, tensors.sliced_rows())
        inventory.targets |= {name: shard for name, shard in shards.items() if tensors.codes(name)}
    return inventory


def _has_first_rank_alone(inventories: Sequence[_Inventory]) -> bool:
    """Tell whether every rank has loaded rank 0's state, in place of those that it inherits."""
    is_whole = [one.worlds for one in inventories] == [{0: 1}]
    return not is_whole and all(list(one.worlds) == [0] for one in inventories)


def _check_ranks(inventories: Sequence[_Inventory]) -> None:
    ranks = sorted(rank for inventory in inventories for rank in inventory.worlds)
    worlds = {world for inventory in inventories for world in inventory.worlds.values()}
    if len(worlds) != 1 or ranks != list(range(max(worlds))):
        raise ArgumentError(
            f"state: it was saved by {max(worlds, default=0)} ranks, but this job has loaded the "
            f"states of ranks {ranks}; change the number of ranks with "
            "torch.distributed.checkpoint, which does so for up to 256"
        )


def _check_shapes(inventories: Sequence[_Inventory]) -> None:
    shapes = {n: shard.whole for one in inventories for n, shard in one.targets.items()}
    for name, _, shard in (source for one in inventories for source in one.sources):
        if shapes.get(name, shard.whole) != shard.whole:
            raise ArgumentError(
                f"state: {name} was saved with shape {shard.whole}, and has {shapes[name]} here"
            )


def _restart(holders: Sequence[Holder], outlines: list[tuple[set[str], dict[str, Any]]]) -> None:
    for lossy, shards in holders:
        if not (own := [outline for names, outline in outlines if names & shards.keys()]):
            raise ArgumentError(f"state: it is of another model, without {next(iter(shards))}")
        restart(lossy, own)


def _exchange(
    sources: dict[_Shard, np.ndarray | None],
    targets: Sequence[_Shard | None],
    kind: LossyArray,
    group: dist.ProcessGroup | None,
) -> list[tuple[_Part, np.ndarray]]:
    """Return what this rank inherits. sources: with an array if it is here. targets: by rank."""
    own = targets[dist.get_rank(group)]
    sent = [np.empty(0, np.float32)]
    sent_sizes, received_sizes = [0] * len(targets), [0] * len(targets)
    here = {source: array for source, array in sources.items() if array is not None}
    for target in filter(None, targets):
        for source, array in here.items():
            inheritance = Inheritance(source.part, target.part, kind)
            sent.append(np.empty(inheritance.size, np.float32))
            inheritance.cut(array, sent[-1])
            sent_sizes[target.rank] += inheritance.size
    # The sources are in the order of their ranks.
    parts = {source: Inheritance(source.part, own.part, kind) for source in sources if own}
    for source, inheritance in parts.items():
        received_sizes[source.rank] += inheritance.size

    device = _compat.collective_device(group or dist.group.WORLD, torch.device("cpu"))
    received = torch.empty(sum(received_sizes), dtype=torch.float32, device=device)
    outgoing = torch.from_numpy(np.concatenate(sent)).to(device)
    dist.all_to_all_single(received, outgoing, received_sizes, sent_sizes, group)
    pieces = np.split(
        received.cpu().numpy(), np.cumsum([one.size for one in parts.values()], dtype=int)
    )
    return [(source.part, piece) for source, piece in zip(parts, pieces, strict=False)]


def _shards(
    rank: int, place: tuple[int, int], parts: Shards, rows: dict[str, tuple[int, int]]
) -> dict[str, _Shard]:
    return {
        name: _Shard(rank, whole, _Part(*place, padded, offsets, sizes, rows.get(name)))
        for name, (whole, padded, offsets, sizes) in parts.items()
    }


def _on_all_ranks[Result](
    work: Callable[[], Result], group: dist.ProcessGroup | None
) -> list[Result]:
    """Return every rank's result. If one of them fails, all raise."""
    result: Result | None = None
    failure = None
    try:
        result = work()
    except (GradwireError, LookupError, TypeError, ValueError) as error:
        failure = f"{error} (rank {dist.get_rank()}, while resharding the state)"
    outcomes: list[Any] = [None] * dist.get_world_size(group)
    dist.all_gather_object(outcomes, (result, failure), group)
    for _, failure in outcomes:
        if failure is not None:
            raise ArgumentError(failure)
    return [result for result, _ in outcomes]
