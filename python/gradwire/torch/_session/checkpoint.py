"""The error-feedback state in a hook's checkpoint.

"lossy" holds this rank's state. torch.distributed.checkpoint (DCP) takes every plain value for
replicated, keeps one rank's, and loads only the keys and tensor sizes that a fresh ``state_dict``
has. So "lossy" is padded to a size that depends on the model and the spec alone, and it appears
again, without a copy, in one of the numbered slots under "ranks". Rank r of W lists the slots r,
r + W, ... and fills slot r. For any W the ranks together list all slots, so on loading each rank
receives exactly the old states that it inherits. ``state_dict`` needs no communication.

The padding matters only for loading checkpoints in which DCP has stored "lossy" as a tensor, as it
does for those of release 0.2.0. See ``_AnySize``.
"""

from __future__ import annotations

import contextlib
import json
import logging
import struct
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch

from gradwire import _core
from gradwire.errors import ArgumentError
from gradwire.torch._config.options import Options
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._lossy.means import LossyMeans

_logger = logging.getLogger("gradwire.torch")
_SLOTS = 256  # the most ranks from or to which DCP reshards
_FOOTER = struct.Struct("<QII8s")  # length without padding, rank, world, magic
_MAGIC = b"GWPADDED"
_STANDS_IN = "stands_in"  # a key that is never saved: the states of other ranks


class _AnySize(torch.Tensor):  # type: ignore[misc]
    """A tensor that DCP stores as an object. It is pickled as a plain tensor.

    So it loads into a model whose state has another size, as after unfreezing a layer.
    """

    def __create_write_items__(self, key: str, _: object) -> list[Any]:
        from torch.distributed.checkpoint.metadata import MetadataIndex
        from torch.distributed.checkpoint.planner import WriteItem, WriteItemType

        return [WriteItem(MetadataIndex(key), WriteItemType.BYTE_IO)]

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return self.clone()

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self.as_subclass(torch.Tensor).__reduce_ex__(protocol)


def save_lossy(lossy: LossyReducer | None, stats: dict[str, Any]) -> dict[str, Any]:
    if lossy is None:
        return {}
    means, size = lossy.means, lossy.means.state.saved_size
    # Zeros take no memory until they are written to.
    padded = np.zeros(max(size, means.saved_bound()) + _FOOTER.size, np.uint8)
    _FOOTER.pack_into(padded.data, -_FOOTER.size, size, means.rank, means.world, _MAGIC)
    state = lossy.save(padded)
    state["lossy"] = state["lossy"].as_subclass(_AnySize)
    slots = rank_slots({**state, "stats": stats}, means.rank, means.world)
    slots["world"] = torch.tensor(means.world, device="cpu")
    return {**state, "ranks": slots}


def load_lossy(
    lossy: LossyReducer | None, options: Options, state: dict[str, Any]
) -> dict[str, Any]:
    """Returns the statistics that belong to this rank."""
    is_saved = state.get("lossy") is not None
    if lossy is not None and is_saved:
        own = _stand_in if _STANDS_IN in state else _own_entries
        state = {**state, **own(state, lossy.means)}
        _check_owner(state, lossy.means)
        parts = {name: _unpadded(state[name]) for name in ["lossy", "training"] if name in state}
        lossy.load(parts, state.get("loop", "{}"))
    elif lossy is not None or is_saved:
        refuse_other_spec(options, state)
    stats: dict[str, Any] = state["stats"]
    return stats


def refuse_other_spec(options: Options, state: dict[str, Any], condition: str = "") -> None:
    """Handle a state that has error feedback where this run has none, or the reverse.

    Raises ArgumentError, except under GRADWIRE_DISABLE. ``condition`` extends its advice.
    """
    if not options.is_disabled:
        raise ArgumentError(
            f"state: it is of {state.get('spec')!r}, this run's spec is {options.spec.text!r}; "
            f"resume with the saved spec and rules{condition}, or skip load_state_dict to start "
            "without residuals"
        )
    _logger.warning("GRADWIRE_DISABLE: the residuals of %s are dropped", state.get("spec"))


def node_size(state: dict[str, Any]) -> int | None:
    """The ranks per node of a state that is kept by node; 0 for nodes of several sizes."""
    with contextlib.suppress(KeyError, TypeError, ValueError):
        return int(_loop_of(state)["node_size"])
    return None


def _loop_of(state: dict[str, Any]) -> dict[str, Any]:
    """A damaged entry reads as empty here, and ``LossyReducer.load`` reports it."""
    with contextlib.suppress(KeyError, TypeError, ValueError):
        return dict(json.loads(state["loop"]))
    return {}


def merge_states(states: Sequence[dict[str, Any]], rank: int, world: int) -> dict[str, Any]:
    """Return the state that rank ``rank`` of ``world`` loads after the number of ranks has changed.

    states: the ``state_dict`` of a lossy spec from the old ranks 0, 1, ... The sum of the residuals
    over all ranks is preserved; statistics are those of one old rank. Raises ArgumentError if the
    states are from different steps or specs, out of order, or not lossy.
    ``torch.distributed.checkpoint`` does this by itself.
    """
    if not states or any("lossy" not in state for state in states):
        raise ArgumentError("merge_states takes the states of all ranks of one lossy run, in order")
    size = node_size(states[0]) or 1
    if size > 1 and len(states) == _read_footer(states[0]["lossy"])[2]:
        if world % size:
            raise ArgumentError(
                f"the states are kept by nodes of {size} ranks, which {world} ranks do not fill"
            )
        states, rank, world = states[rank % size :: size], rank // size, world // size
    merged = _core.LossyState.merge([_to_bytes(state["lossy"]) for state in states], rank, world)
    return {**states[rank % len(states)], "lossy": _to_tensor(merged), "ranks": {}}


def stand_in_state(states: Mapping[int, dict[str, Any]]) -> dict[str, Any]:
    """What a rank loads if its own state is lost: another rank's, without the residuals.

    states: at least one of a run, by rank.
    """
    return {**states[min(states)], _STANDS_IN: states}


def rank_slots(own: dict[str, Any], rank: int, world: int) -> dict[str, Any]:
    """Return the slots that a rank lists. Its state is in a tuple, which DCP does not look into."""
    return {**dict.fromkeys(_slot_names(rank, world)), str(rank): (own,)}


def _slot_names(rank: int, world: int) -> list[str]:
    return [str(slot) for slot in range(rank, max(world, _SLOTS), world)]


def _check_owner(state: dict[str, Any], means: LossyMeans) -> None:
    """The states of a node's ranks look alike to the method, but hold different parameters."""
    _, rank, world = _read_footer(state["lossy"])
    if world == means.world and rank != means.rank and "coders" in _loop_of(state):
        raise ArgumentError(f"state: it belongs to rank {rank}, and this is rank {means.rank}")


def _stand_in(state: dict[str, Any], means: LossyMeans) -> dict[str, Any]:
    for rank, other in state[_STANDS_IN].items():
        if means.codes_like(rank):
            own = _core.LossyState.without_residuals(_unpadded(other["lossy"]), *means.place)
            return {"lossy": torch.from_numpy(own), "loop": other.get("loop", "{}")}
    return {"lossy": _to_tensor(means.state.without_tensors(_to_bytes(state["lossy"])))}


def _own_entries(state: dict[str, Any], means: LossyMeans) -> dict[str, Any]:
    """The entries of this rank that DCP may have replaced by another rank's."""
    rank, world = means.rank, means.world
    slots, names = state.get("ranks", {}), _slot_names(rank, world)
    _, saved_rank, saved_world = _read_footer(state["lossy"])
    if set(slots) != {*names, "world"} or saved_world != int(slots["world"]):
        return {}
    entries: list[dict[str, Any]] = [slots[name][0] for name in names if slots[name] is not None]
    if saved_world == world:
        return {**entries[0], "lossy": state["lossy"]} if saved_rank == rank else entries[0]
    if saved_world > _SLOTS:
        raise ArgumentError(
            f"state was saved by {saved_world} ranks, and torch.distributed.checkpoint reshards at "
            f"most {_SLOTS}; save each rank's state_dict with torch.save and use merge_states"
        )
    entries = entries or [state]
    try:
        merged = _core.LossyState.inherit([_to_bytes(e["lossy"]) for e in entries], *means.place)
    except ArgumentError as error:
        if means.local_group is None:
            raise
        raise ArgumentError(
            f"state was saved by {saved_world} ranks; with local_group, only the number of nodes "
            f"may change, and all must have the same number of consecutive ranks ({error})"
        ) from None
    return {**entries[0], "lossy": _to_tensor(merged)}


def _to_tensor(data: bytes) -> Any:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


def _read_footer(tensor: Any) -> tuple[int, int, int]:
    """Return length, rank and world; the last two are 0 for a tensor without padding."""
    if not isinstance(tensor, torch.Tensor) or tensor.dtype != torch.uint8 or tensor.dim() != 1:
        raise ArgumentError("state: expected the tensor of bytes that state_dict gave")
    tail = bytes(tensor[-_FOOTER.size :].cpu().numpy())
    if len(tail) < _FOOTER.size or not tail.endswith(_MAGIC):
        return len(tensor), 0, 0
    length, rank, world, _ = _FOOTER.unpack(tail)
    return length, rank, world


def _unpadded(tensor: Any) -> np.ndarray:
    length, _, _ = _read_footer(tensor)
    return np.ascontiguousarray(tensor[:length].cpu().numpy())


def _to_bytes(tensor: Any) -> bytes:
    return _unpadded(tensor).tobytes()
