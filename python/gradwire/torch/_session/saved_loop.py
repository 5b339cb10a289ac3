"""The entry "loop" of a checkpoint: what a ``LossyReducer`` has learned about the training loop."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from typing import Any

import numpy as np

from gradwire._core import History
from gradwire.errors import ArgumentError
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._lossy import saving

#: The entry has these fields of a ``History`` under their own names, and the others as "clipping".
_FIELDS = ("sums", "discards", "trace", "momentum", "sizes", "trials", "scale", "best_ratio")
_OF_CLIPPING = ("is_spike", "norms", "ratios", "cuts")


@contextlib.contextmanager
def settled(lossy: LossyReducer) -> Iterator[str]:
    """Yield the entry, while the method's state is as it should be saved."""
    settlement = lossy.passes.save(lossy.names.parameters(), lossy.holds_shards)
    try:
        yield save(lossy, settlement.history)
    finally:
        settlement.restore()


def save(lossy: LossyReducer, history: History | None = None) -> str:
    """Return the entry, in which only the records of norms differ by rank."""
    history = history or lossy.passes.loop.save().history
    loop = {
        "unit": lossy.scale.unit,
        "saved_momentum": lossy.has_saved_momentum,
        "buckets": lossy.bucketing.plan,
        "clipping": [getattr(history, field) for field in _OF_CLIPPING],
    }
    loop |= {field: getattr(history, field) for field in _FIELDS}
    return json.dumps(loop | saving.save_details(lossy.means))


def load(lossy: LossyReducer, parts: dict[str, np.ndarray], loop: str) -> None:
    """Restore the entry together with the method's state. parts: for ``saving.load``."""
    try:
        saved = json.loads(loop)
        history = _history_of(saved)
        plan = [(int(index), list(names)) for index, names in saved.get("buckets", [])]
        details = saving.Details.of(saved)
    except (AttributeError, TypeError, ValueError) as error:
        raise ArgumentError(f"state: 'loop' is not what state_dict gave: {error}") from None
    saving.load(lossy.means, parts, details)
    lossy.passes.loop.load(history)
    lossy.passes.forget()
    lossy.watch.end_pass(())
    lossy.scale.unit = saved.get("unit")
    lossy.has_saved_momentum = saved.get("saved_momentum", True)
    lossy.bucketing.resume(plan)
    lossy.has_history = True


def _history_of(saved: dict[str, Any]) -> History:
    fields = {field: saved[field] for field in _FIELDS if field in saved}
    if "clipping" in saved:
        fields |= zip(_OF_CLIPPING, saved["clipping"], strict=True)
    # Releases up to 0.17 saved numbers in place of some flags.
    fields |= {flag: bool(fields.get(flag)) for flag in ("sums", "discards", "is_spike")}
    fields["momentum"] = {n: (m, bool(k)) for n, (m, k) in fields.get("momentum", {}).items()}
    if "stalls" in saved:  # Release 0.9 halved without trials, so only its observations are taken.
        stalls = saved["stalls"].items()
        fields["trials"] = {
            n: (a, 0, 0, 0, count, large) for n, (a, _, _, count, large, _) in stalls
        }
    history = History()
    history.has_uncut_spike = "sizes" not in saved
    for field, value in fields.items():
        setattr(history, field, value)
    return history
