"""Converts the training states of releases up to 0.8, which trained LGC's network in PyTorch.

Section 9.4 of docs/spec/exchange-protocol.md describes both layouts.
"""

from __future__ import annotations

import io
import struct
from collections.abc import Iterable
from typing import Any

import torch

from gradwire.errors import CorruptError

_MAGIC = b"GWLT"


def migrated(state: bytes) -> bytes:
    """Return any release's training state in the current layout. Raises CorruptError."""
    if state.startswith(_MAGIC):
        return state
    try:
        return _converted(torch.load(io.BytesIO(state), map_location="cpu", weights_only=True))
    except Exception as error:  # Unpickling raises many kinds.
        raise CorruptError(f"{type(error).__name__}: {error}") from error


def _converted(saved: dict[str, Any]) -> bytes:
    weights = list(saved["network"].values())
    adam = saved["optimizer"]["state"]  # Frozen biases have no entry.
    updates = max((int(entry["step"]) for entry in adam.values()), default=0)
    parts = [struct.pack("<4sBIQ", _MAGIC, 1, sum(w.numel() for w in weights), updates)]
    parts.append(_floats(weights))
    for key in ("exp_avg", "exp_avg_sq"):
        moments = (
            adam[i][key] if i in adam else torch.zeros_like(w) for i, w in enumerate(weights)
        )
        parts.append(_floats(moments))
    parts.append(struct.pack("<I", len(saved["memory"])))
    for leader, values in saved["memory"]:
        parts += [struct.pack("<III", leader, *values.shape), _floats([values])]
    return b"".join(parts)


def _floats(tensors: Iterable[torch.Tensor]) -> bytes:
    return b"".join(tensor.numpy().astype("<f4").tobytes() for tensor in tensors)
