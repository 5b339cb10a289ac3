"""The numbered slots of a checkpoint, each of which holds one rank's error-feedback state.

torch.distributed.checkpoint (DCP) takes every key for replicated, and keeps one rank's value. So
rank r of W lists the slots r, r + W, ... and fills slot r. On loading, each rank therefore receives
exactly the old states that it inherits, and ``state_dict`` needs no communication.

A filled slot is one tensor of bytes, whose size does not depend on the step:

1. the padded bytes of each method's state, as ``padded.py`` describes them;
2. the rest of the entry, written by ``torch.save``, with (offset, size) in place of those bytes;
3. zeros;
4. the offset and the size of part 2, as little-endian 64-bit numbers, and "GWSLOT01".

Releases up to 0.7 filled a slot with a tuple that holds the entry.
"""

from __future__ import annotations

import contextlib
import io
import pickle
import struct
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch

from gradwire.errors import ArgumentError
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._lossy import mapped
from gradwire.torch._session import padded, saved_loop
from gradwire.torch._session.dcp_bytes import for_dcp, no_bytes
from gradwire.torch._session.state_dict import slot_names

Entry = dict[str, Any]
_FOOTER = struct.Struct("<QQ8s")
_MAGIC = b"GWSLOT01"


class _Slots(dict[str, Any]):
    def __setitem__(self, key: str, value: Any) -> None:
        """DCP assigns each value to itself before it loads. An empty slot may then get a tensor."""
        is_unchanged = value is None and key in self and self[key] is None
        super().__setitem__(key, for_dcp(no_bytes()) if is_unchanged else value)

    def __reduce__(self) -> tuple[Any, ...]:
        """``torch.load(weights_only=True)`` takes no class of ours."""
        return OrderedDict, (), None, None, iter(self.items())


def rank_slots(own: torch.Tensor, rank: int, world: int) -> dict[str, Any]:
    return _Slots({**dict.fromkeys(slot_names(rank, world)), str(rank): for_dcp(own)})


def fill(states: Sequence[LossyReducer], entry_of: Callable[[list[Entry]], Entry]) -> torch.Tensor:
    """Save the states in one tensor.

    entry_of: takes the "lossy" and "loop" of each. Those of several go into a list, "hops".
    """
    with contextlib.ExitStack() as stack:
        parts: list[Entry] = []
        end = 0
        for lossy in states:
            loop = stack.enter_context(saved_loop.settled(lossy))
            size = padded.size_of(lossy)
            parts.append({"lossy": (end, size), "loop": loop})
            end += size
        torch.save(entry_of(parts), file := io.BytesIO())
        rest = np.frombuffer(file.getbuffer(), np.uint8)
        reserved = max(len(rest), sum(map(_most_other_bytes, states)))
        slot = mapped.zero_bytes(end + reserved + _FOOTER.size)
        for lossy, part in zip(states, parts, strict=True):
            offset, size = part["lossy"]
            padded.write(lossy, slot[offset : offset + size])
    slot[end : end + len(rest)] = rest
    _FOOTER.pack_into(slot.data, -_FOOTER.size, end, len(rest), _MAGIC)
    return torch.from_numpy(slot)


def filled_slots(slots: Mapping[str, Any]) -> dict[int, Entry]:
    """Return the entries in a rank's slots, by the rank that saved them."""
    filled = {name: slot for name, slot in slots.items() if name != "world" and slot is not None}
    return {int(name): entry_in(slot) for name, slot in filled.items() if len(slot)}


def entry_in(slot: torch.Tensor | Sequence[Entry]) -> Entry:
    """The entry's tensors are views of the slot. Raises ArgumentError for a damaged one."""
    if not isinstance(slot, torch.Tensor):
        return slot[0]
    try:
        offset, size, magic = _FOOTER.unpack(slot[-_FOOTER.size :].cpu().numpy().tobytes())
        if magic != _MAGIC:
            raise ValueError("its end is missing")
        rest = io.BytesIO(slot[offset : offset + size].cpu().numpy().tobytes())
        entry: Entry = torch.load(rest, weights_only=True)
        # PyTorch's unpickler keeps its objects until the next garbage collection, so these are new.
        parts = [
            part | {"lossy": slot.narrow(0, *part["lossy"])} for part in entry.get("hops", [entry])
        ]
    except (EOFError, RuntimeError, ValueError, pickle.UnpicklingError, struct.error) as error:
        raise ArgumentError(f"state: a rank's entry is not what state_dict gave: {error}") from None
    return entry | {"hops": parts} if "hops" in entry else parts[0]


def _most_other_bytes(lossy: LossyReducer) -> int:
    """A generous bound on part 2, which lists names, recent norms and perhaps a network."""
    means = lossy.means
    of_tensors = sum(8 * len(name) + 512 for name in means.tensors.shapes())
    return 8192 + 32 * means.world + of_tensors + 2 * means.extension.saved_bound()
