"""The lossy state in a sharded model's checkpoint.

Each rank's state lies in a numbered slot, as in ``_session/slots.py``, so every saved state
reaches exactly one rank of a job of any size. On the same mesh that is its own, and loading needs
no communication. On another mesh the ranks reshard what they have received.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from gradwire.errors import ArgumentError
from gradwire.torch._config.options import Options
from gradwire.torch._frontends.fsdp.lossy import LossyHop
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._lossy import saving
from gradwire.torch._session.checkpoint import (
    report_change,
    restart,
    stand_in_state,
    wrong_rank_error,
)
from gradwire.torch._session.first_rank import warn_of_lost_residuals
from gradwire.torch._session.padded import unpadded
from gradwire.torch._session.resharding import Holder, reshard
from gradwire.torch._session.slots import Entry, fill, filled_slots, rank_slots
from gradwire.torch._session.state_dict import Place, saved_stats, slot_names

_Hops = list[tuple[LossyHop, LossyReducer]]


def save_hops(hops: Sequence[LossyHop], place: Place) -> dict[str, Any]:
    own = [(hop, hop.lossy) for hop in hops if hop.lossy is not None]
    for hop, _ in own:
        hop.refresh()

    def entry_of(parts: list[Entry]) -> Entry:
        entries = [part | _describe(*hop) for part, hop in zip(parts, own, strict=True)]
        return {"world": place[1], "hops": entries}

    states = [lossy for _, lossy in own]
    return {"lossy": rank_slots(fill(states, entry_of), *place)} if own else {}


def load_hops(hops: Sequence[LossyHop], options: Options, state: dict[str, Any]) -> None:
    slots, own = state.get("lossy"), [(hop, hop.lossy) for hop in hops if hop.lossy is not None]
    if not (own and slots and isinstance(slots, dict) and _load(own, slots)):
        for _, lossy in own:
            restart(lossy)
        if own or state.get("spec") != options.spec.text or slots is not None:
            report_change(options, state)
    for hop, _ in own:
        hop.session.resume_choice({})


def _describe(hop: LossyHop, lossy: LossyReducer) -> Entry:
    """What else the session's ``load_state_dict`` takes, and where the state belongs."""
    return {
        "version": 1,
        "spec": lossy.means.state.spec,
        "stats": saved_stats(hop.session.counters),
        "placement": _placement_of(hop, lossy),
        "rows": lossy.means.tensors.sliced_rows(),
    }


def _load(hops: _Hops, slots: dict[str, Any]) -> bool:
    """Returns False if the checkpoint has no state of this spec."""
    rank, world, saved = dist.get_rank(), dist.get_world_size(), filled_slots(slots)
    placements = [_placement_of(*hop) for hop in hops]
    is_same_world = any(one["world"] == world for one in saved.values())
    entries = saved[rank]["hops"] if is_same_world and rank in saved else []
    if [entry["placement"] for entry in entries] == placements:
        for (hop, _), entry in zip(hops, entries, strict=True):
            hop.session.load_state_dict(entry)
        return True
    # Under torch.distributed.checkpoint, a larger job has ranks that have received nothing.
    is_everywhere = saved and (is_same_world or list(slots) != slot_names(rank, world))
    means = hops[0][1].means
    if is_everywhere and not means.has_state:  # Then the checkpoint of any rank serves.
        entries = saved[min(saved)]["hops"]
        is_same_spec = saving.is_same_spec(means, unpadded(entries[0]["lossy"]))
        for _, lossy in hops if is_same_spec else ():
            restart(lossy, entries)
        return is_same_spec
    if is_same_world and rank not in saved:
        if list(saved) != [0]:
            raise wrong_rank_error(min(saved), rank)
        entries = saved[0]["hops"]
        if _names_in(entry["placement"] for entry in entries) != _names_in(placements):
            raise ArgumentError(
                f"state: it belongs to rank 0, which has other parameters than rank {rank}; load "
                "each rank's own state_dict, or use torch.distributed.checkpoint"
            )
        # On another mesh, rank 0 is waiting for the others in ``reshard``.
        if len(entries) == len(hops) and all(map(_is_same_mesh, entries, placements)):
            return _load_first_ranks_state(hops, entries)
    pairs = zip(hops, placements, strict=True)
    return reshard([Holder(lossy, own["shards"]) for (_, lossy), own in pairs], saved, None)


def _load_first_ranks_state(hops: _Hops, entries: list[Entry]) -> bool:
    """Keep what must be equal to rank 0's: the state of the shards that both ranks have."""
    if not saving.is_same_spec(hops[0][1].means, unpadded(entries[0]["lossy"])):
        return False
    for (hop, lossy), entry in zip(hops, entries, strict=True):
        saved, shards = entry["placement"], _placement_of(hop, lossy)["shards"]
        common = [name for name in shards if shards[name] == saved["shards"][name]]
        state, owner = dict(entry), saved["ranks"].index(0)
        if len(common) < len(shards):
            data = unpadded(entry["lossy"])
            data = saving.select_tensors(data, common)
            state["lossy"] = torch.from_numpy(data)
        # Tensor parallelism replicates some parameters within a replica, with their residuals.
        is_same_replica = lossy.means.rank == owner
        hop.session.load_state_dict(state if is_same_replica else stand_in_state({owner: state}))
    warn_of_lost_residuals()
    return True


def _names_in(placements: Iterable[dict[str, Any]]) -> set[str]:
    return {name for placement in placements for name in placement["shards"]}


def _is_same_mesh(entry: Entry, own: dict[str, Any]) -> bool:
    """Tell from this rank's placement whether that of rank 0 is still the one in its entry."""

    def outline(placement: dict[str, Any]) -> tuple[object, ...]:
        meshes = sorted(np.shape(json.loads(mesh)) for mesh in placement["meshes"])
        shapes = {name: shard[:2] for name, shard in placement["shards"].items()}
        return meshes, shapes, placement["replica"][1], placement["nodes"]

    saved = entry["placement"]
    with_first_rank = {mesh for mesh in own["meshes"] if 0 in np.array(json.loads(mesh))}
    return outline(saved) == outline(own) and with_first_rank <= set(saved["meshes"])


def _placement_of(hop: LossyHop, lossy: LossyReducer) -> dict[str, Any]:
    """Where a rank's state belongs, in plain values."""
    means, parameters = lossy.means, hop.parameters
    meshes = {parameter.device_mesh for parameter in parameters.values()}
    return {
        "meshes": sorted(str(mesh.mesh.tolist()) for mesh in meshes),
        "ranks": dist.get_process_group_ranks(hop.session.group.parent),
        "replica": means.place,
        "nodes": means.tensors.local_group and means.tensors.local_group.nodes,
        "shards": {
            name: (tuple(parameter.shape), hop.shapes[name], *hop.offsets_and_sizes(name))
            for name, parameter in parameters.items()
        },
    }
