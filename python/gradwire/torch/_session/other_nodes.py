"""Resumes a DDP model whose ranks divide their error-feedback state otherwise than when saving."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from gradwire import _core
from gradwire.torch._comm.nodes import Nodes
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._lossy.local_group import coded_rows
from gradwire.torch._session import state_dict
from gradwire.torch._session.checkpoint import loop_of, node_size
from gradwire.torch._session.resharding import Holder, Shards
from gradwire.torch._session.slots import filled_slots


def has_inherited_slots(state: dict[str, Any], rank: int, world: int) -> bool:
    """Tell whether a state holds exactly the saved states that this rank inherits."""
    return set(state.get("ranks", {})) == {*state_dict.slot_names(rank, world), "world"}


def needs_resharding(
    state: dict[str, Any],
    nodes: Nodes,
    by_node: bool | None,
    *,
    is_collective: bool,
    always: bool = False,
) -> bool:
    """Tell, alike on all ranks, whether residuals must move to ranks that have not received them.

    by_node: how this run keeps its state, or None if it can follow the checkpoint.
    is_collective: the state comes from torch.distributed.checkpoint.
    always: they must if they can.
    """
    slots, own = state.get("ranks", {}), list(nodes.numbers)
    if "world" not in slots or (world := int(slots["world"])) > state_dict.SLOTS:
        return False
    if always:
        return True
    if (size := node_size(state)) is None:  # Release 0.2 did not say that it saved by node.
        return bool(by_node) and nodes.count < len(own) and "method" in loop_of(state)
    if by_node is False:
        return size != 1
    saved = _saved_nodes(state, world, own)
    if world == len(own) or not size:
        return saved != own
    if is_collective and world < len(own) and "coders" in loop_of(state):
        return True  # A new rank has received the state of rank 0, which codes other parameters.
    return saved != _in_turn(world, size) or own != _in_turn(len(own), size) or len(own) % size > 0


def locate(
    lossy: LossyReducer, state: dict[str, Any], nodes: Nodes
) -> tuple[list[Holder], dict[int, dict[str, Any]]]:
    """Describe this rank's parameters and the states in its slots, for ``resharding.py``."""
    world, loop, shapes = int(state["ranks"]["world"]), loop_of(state), lossy.means.tensors.shapes()
    saved_nodes = _saved_nodes(state, world, nodes.numbers)
    shards: Shards = {
        name: (shape, shape, (0,) * len(shape), shape) for name, shape in shapes.items()
    }
    sliced = [n for n, coder in loop.get("coders", {}).items() if coder == _core.SLICED]
    saved = {}
    for rank, entry in filled_slots(state["ranks"]).items():
        node = saved_nodes[rank]
        position = saved_nodes[:rank].count(node)
        rows = {n: coded_rows(shapes[n], _core.SLICED, loop["slices"], position) for n in sliced}
        placement = {"replica": (node, max(saved_nodes) + 1), "shards": shards}
        located = entry | {"placement": placement}
        located["rows"] = {name: (own.start, len(own)) for name, own in rows.items() if own}
        saved[rank] = {"world": world, "hops": [located]}
    return [Holder(lossy, shards)], saved


def _saved_nodes(state: dict[str, Any], world: int, own: Sequence[int]) -> list[int]:
    """Releases up to 0.6 saved only the size of the nodes, or 0 if they differed."""
    if (saved := loop_of(state).get("nodes")) is not None:
        return list(saved)
    size = node_size(state)
    is_same = world == len(own) and (size == 0 or all(own.count(n) == size for n in own))
    return list(own) if is_same else _in_turn(world, size or 1)


def _in_turn(world: int, size: int) -> list[int]:
    return [rank // size for rank in range(world)]
