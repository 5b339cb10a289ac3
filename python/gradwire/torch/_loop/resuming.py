"""Recognizes a script that has resumed its optimizer, but not the state of its lossy method."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from gradwire.torch import _compat

WARNING = (
    "the optimizer has taken steps before, but the method starts from its beginning. If this job "
    "resumes a lossy run, its residuals are lost and any warm-up is repeated. Save "
    "state.state_dict() on every rank, and load it with state.load_state_dict() after attach"
)


def has_history(state: Mapping[str, Any], group: Mapping[str, Any]) -> bool:
    """Tell from a parameter's optimizer state whether it has been stepped; this may read a device.

    The mere presence of a state proves little. Adagrad creates it in its constructor, and
    ``torch.distributed.checkpoint`` by one step with gradients of zero. SGD has no step counter,
    and that step leaves the weight decay in its momentum.
    """
    tensors = [_compat.values_of(value) for value in state.values() if torch.is_tensor(value)]
    if any(map(_compat.is_capturing, tensors)):
        return False
    if "step" in state:
        return bool(state["step"] > 1)
    if (momentum := state.get("momentum_buffer")) is None or group.get("weight_decay"):
        return False
    return bool(_compat.values_of(momentum).any())
