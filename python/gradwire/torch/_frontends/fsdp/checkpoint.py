"""The lossy state in a sharded model's checkpoint.

Each rank's state lies in a numbered slot, as in ``_session/checkpoint.py``, so every saved state
reaches exactly one rank of a job of any size. On the same mesh that is its own, and loading needs
no communication. On another mesh the ranks reshard what they have received.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any

import torch.distributed as dist

from gradwire.errors import ArgumentError
from gradwire.torch._config.options import Options
from gradwire.torch._frontends.fsdp.lossy import LossyHop
from gradwire.torch._frontends.fsdp.resharding import placement_of, reshard
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._session.checkpoint import rank_slots, refuse_other_spec

_logger = logging.getLogger("gradwire.torch")


def save_hops(hops: Sequence[LossyHop]) -> dict[str, Any]:
    entries = [_save(hop, hop.lossy) for hop in hops if hop.lossy is not None]
    if not entries:
        return {}
    rank, world = dist.get_rank(), dist.get_world_size()
    return {"lossy": rank_slots({"world": world, "hops": entries}, rank, world)}


def load_hops(hops: Sequence[LossyHop], options: Options, state: dict[str, Any]) -> None:
    slots, hops = state.get("lossy"), [hop for hop in hops if hop.lossy is not None]
    if hops and not slots and state.get("spec") == options.spec.text and options.given[0].is_lossy:
        _logger.warning("the saved run had compressed nothing; %s starts afresh", state["spec"])
    elif bool(slots) != bool(hops) or not isinstance(slots or {}, dict):
        refuse_other_spec(options, state, " and more than one rank")
    elif slots:
        _load(hops, {int(rank): slot[0] for rank, slot in slots.items() if slot is not None})


def _save(hop: LossyHop, lossy: LossyReducer) -> dict[str, Any]:
    """What the session's ``load_state_dict`` takes, and where it belongs."""
    return lossy.save() | {
        "version": 1,
        "spec": lossy.means.state.spec,
        "stats": hop.session.counters.state_dict(),
        "placement": placement_of(hop),
        "rows": lossy.means.sliced_rows(),
    }


def _load(hops: Sequence[LossyHop], saved: dict[int, dict[str, Any]]) -> None:
    """saved: by the rank that saved it."""
    rank, world = dist.get_rank(), dist.get_world_size()
    if any(one["world"] == world for one in saved.values()):
        if rank not in saved:
            raise ArgumentError(
                f"state: it belongs to rank {min(saved)}, and this is rank {rank}; save each "
                "rank's state_dict, or use torch.distributed.checkpoint"
            )
        entries = saved[rank]["hops"]
        if [entry["placement"] for entry in entries] == [placement_of(hop) for hop in hops]:
            for hop, entry in zip(hops, entries, strict=True):
                hop.session.load_state_dict(entry)
            return
    reshard(hops, saved)
