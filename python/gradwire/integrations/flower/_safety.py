"""Which arrays of a training reply lossy coding may touch. All others are sent losslessly."""

from __future__ import annotations

import re

import numpy as np

from gradwire import _core
from gradwire._tensors.arrays import raw_tensor
from gradwire.integrations.flower._records import Record, Values, pairs_of

_SMALL = 256  # elements; the lossless frame of a smaller float32 tensor takes about a kilobyte
_OPTIMIZER_STATE = re.compile(r"optim|opt_state|exp_avg|momentum", re.IGNORECASE)
_SCALE = re.compile(r"(^|[._/])(scales?|absmax|amax|zero_point)(_\w*)?$", re.IGNORECASE)


def holds_weights(key: str, record: Record, reference: Record) -> bool:
    """Tell trained weights from an update, a gradient or other state under the same names."""
    if _OPTIMIZER_STATE.search(key):
        return False
    pairs = pairs_of(record, reference)
    return sum(_gain(new, old) for name, new, old in pairs if not _has_exact_name(name)) >= 0


def may_be_lossy(name: str, new: Values, old: Values, spec: str) -> bool:
    """Decide for one tensor of a record that holds weights."""
    is_small = new.size < _SMALL and "dense_below" not in spec.lower()
    return not (is_small or _has_exact_name(name)) and _gain(new, old) >= 0


def is_intact(new: Values, decoded: Values) -> bool:
    """Tell whether nothing has overflowed, and a scale or variance is still usable as one.

    Those may have any name. They have no negative values, and their small values matter as much as
    the large ones, which set the error of a lossy method.
    """
    if (np.isfinite(new) & ~np.isfinite(decoded)).any():
        return False
    is_scale = _core.has_values_of_scale(*raw_tensor(new)[:2])
    return not (is_scale and (abs(decoded - new) > new / 2).any())


def _has_exact_name(name: str) -> bool:
    return bool(_OPTIMIZER_STATE.search(name) or _SCALE.search(name))


def _gain(new: Values, old: Values) -> float:
    """By how much the squared norm of ``new - old`` is below that of ``new``.

    Lossy coding errs in proportion to that difference and leaves what it drops at ``old``. So with
    a negative gain, the result can be further from ``new`` than zero is.
    """
    with np.errstate(over="ignore", invalid="ignore"):
        terms = old * (2 * new.astype(np.promote_types(new.dtype, np.float32)) - old)
        return float(np.sum(terms, dtype=np.float64, where=np.isfinite(new) & np.isfinite(old)))
