"""Gives every attached model's checkpoint the same keys, whatever its spec, layout and step.

torch.distributed.checkpoint (DCP) refuses to load a key that the checkpoint lacks. So that a job
may resume with another spec, each state is saved with the keys of all the others, set to None. Yet
it must not ask for those when loading, because earlier releases did not save them. DCP gets both
dictionaries from ``state_dict``. It assigns each value to itself before it loads, and never before
it saves, so such an assignment removes the keys that are not to be read.
"""

from __future__ import annotations

import json
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from typing import Any

import torch.distributed as dist

from gradwire.errors import ArgumentError
from gradwire.torch._stats import Counters

SLOTS = 256  #: the most ranks from or to which DCP reshards
Place = tuple[int, int]  #: a rank and the world size


class _StateDict(dict[str, Any]):
    def __init__(self, values: Mapping[str, Any], unread: Iterable[str] = ()) -> None:
        super().__init__(values)
        self._unread = set(unread)

    def __setitem__(self, key: str, value: Any) -> None:
        if key in self._unread and key in self and self[key] is value:
            del self[key]
        else:
            super().__setitem__(key, value)

    def items(self) -> Any:
        """DCP assigns while it iterates, so this is a view of a copy."""
        return dict(self).items()

    def __reduce__(self) -> tuple[Any, ...]:
        """``torch.load(weights_only=True)`` takes no class of ours."""
        return OrderedDict, (), None, None, iter(self.items())


class NotPickled:
    """A base for objects that hold connections, and whose copies could not continue the job."""

    def __getstate__(self) -> dict[str, Any]:
        raise ArgumentError(
            f"a pickle or copy of a {type(self).__name__} could not resume the job; save its "
            "state_dict() on every rank instead"
        )


def place_in_job() -> Place:
    return (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (0, 1)


def slot_names(rank: int, world: int) -> list[str]:
    """For any world size, the ranks together list all slots, and each slot once."""
    return [str(slot) for slot in range(rank, max(world, SLOTS), world)]


def saved_stats(counters: Counters) -> dict[str, Any]:
    """Return the totals, with keys that do not depend on what has been sent."""
    totals = counters.state_dict()
    totals.setdefault("between_nodes", {"sent_bytes": 0, "ring_bytes": 0})
    return totals | {"groups": json.dumps(totals["groups"])}


def with_all_keys(state: dict[str, Any], in_group: Place, in_job: Place) -> dict[str, Any]:
    """Complete the state of a DDP or FSDP model."""
    others: dict[str, Any] = {"choice": None, "plans": None}
    others["ranks"] = dict.fromkeys([*slot_names(*in_group), "world"])
    if not isinstance(state.get("lossy"), dict):
        others |= {f"lossy.{slot}": None for slot in slot_names(*in_job)}
    others = {key: value for key, value in others.items() if key not in state}
    # The slots have these again, for each rank and in any size.
    repeated = ["lossy", "loop"] if "ranks" in state else []
    stats = _StateDict(state["stats"], unread=["groups", "between_nodes"])
    return _StateDict(state | {"stats": stats} | others, unread=[*others, *repeated])
