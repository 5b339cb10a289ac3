"""The entry "loop" of a checkpoint: what a ``LossyReducer`` has learned about the training loop."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterator
from typing import Any

import numpy as np

from gradwire.errors import ArgumentError
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._lossy import saving


@contextlib.contextmanager
def settled(lossy: LossyReducer) -> Iterator[str]:
    """Yield the entry, while the method's state is as it should be saved."""
    watched = lossy.names.parameters() if lossy.is_watched else {}
    with lossy.passes.settled(watched, lossy.holds_shards) as passes:
        yield save(lossy, passes)


def save(lossy: LossyReducer, passes: dict[str, Any] | None = None) -> str:
    """Return the entry, in which only the records of norms differ by rank.

    passes: from ``Passes.settled``.
    """
    loop = {
        "unit": lossy.scale.unit,
        "momentum": lossy.momentum.overrides,
        "saved_momentum": lossy.has_saved_momentum,
        "buckets": lossy.bucketing.plan,
    }
    return json.dumps(loop | (passes or lossy.passes.save()) | saving.save_details(lossy.means))


def load(lossy: LossyReducer, parts: dict[str, np.ndarray], loop: str) -> None:
    """Restore the entry together with the method's state. parts: for ``saving.load``."""
    passes = lossy.new_passes()
    try:
        saved = json.loads(loop)
        momentum = {n: (float(m), bool(k)) for n, (m, k) in saved.get("momentum", {}).items()}
        plan = [(int(index), list(names)) for index, names in saved.get("buckets", [])]
        passes.load(saved)
        details = saving.Details.of(saved)
    except (AttributeError, TypeError, ValueError) as error:
        raise ArgumentError(f"state: 'loop' is not what state_dict gave: {error}") from None
    saving.load(lossy.means, parts, details)
    # The checkpoint may have brought other defaults.
    lossy.momentum.names = lossy.names.where(lossy.means.state.has_momentum)
    lossy.scale.unit = saved.get("unit")
    lossy.momentum.resume(momentum)
    lossy.has_saved_momentum = saved.get("saved_momentum", True)
    lossy.bucketing.resume(plan)
    lossy.replace_passes(passes)
    lossy.has_history = True
