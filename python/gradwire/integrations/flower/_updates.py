"""Lossy coding of the difference between a client's weights and those that it received."""

from __future__ import annotations

from collections.abc import MutableMapping
from dataclasses import dataclass

import numpy as np

import gradwire
from gradwire import _core
from gradwire._tensors.arrays import raw_tensor
from gradwire.dtypes import parse_dtype
from gradwire.errors import ArgumentError
from gradwire.integrations.flower._records import FLOATS, TENSOR, Values, decode, exact
from gradwire.integrations.flower._safety import is_intact, may_be_lossy


def check_spec(spec: str) -> None:
    """Raise ArgumentError unless clients can code their updates with ``spec``."""
    if not isinstance(spec, str):
        raise ArgumentError(f"spec must be a string, got {spec!r}")
    sample = np.zeros((2, 2), np.float32)
    try:
        gradwire.compress(sample, method=spec, reference=sample if _is_bounded(spec) else None)
    except ArgumentError as error:
        raise ArgumentError(f"spec {spec!r} cannot code Flower updates: {error}") from None


@dataclass
class UpdateEncoder:
    """Codes the tensors of one record and replaces their entries in ``residuals``."""

    spec: str
    step: int
    scope: str  #: names the client and the record, so that their random numbers differ
    residuals: MutableMapping[str, bytes]
    holds_weights: bool

    def __call__(self, name: str, new: Values, old: Values | None) -> tuple[str, bytes]:
        if old is not None and parse_dtype(new.dtype) in FLOATS:
            with np.errstate(over="ignore", invalid="ignore"):
                if coded := self._lossy(name, new, old):
                    return coded
        return exact(self.spec)(name, new, old)

    def _lossy(self, name: str, new: Values, old: Values) -> tuple[str, bytes] | None:
        """None, with the residual unchanged, where lossy coding would do harm."""
        difference, dtype = _difference(new, old), parse_dtype(new.dtype)
        has_diverged = not (np.isfinite(new) | (new == old)).all()  # the spec's `nan` decides
        is_allowed = self.holds_weights and may_be_lossy(name, new, old, self.spec)
        if not (has_diverged or (is_allowed and np.isfinite(difference).all())):
            return None
        key = f"{self.scope}/{name} {dtype}{list(new.shape)}"
        kind, residual = TENSOR if _is_bounded(self.spec) else dtype, self.residuals.get(key, b"")
        if kind == TENSOR:
            # Without feedback, changes below the error bound would never reach the server.
            owed = np.frombuffer(residual, "f4").reshape(new.shape) if residual else 0
            wanted = np.asarray(new + owed, new.dtype)
            frame = gradwire.compress(wanted, method=self.spec, reference=old)
        else:
            frame, residual = _core.compress_update(
                *raw_tensor(difference), self.spec, key, self.step, residual
            )
        if frame:
            decoded = decode(kind, frame, old, max(new.nbytes, difference.nbytes, 1))
            if not (is_allowed and is_intact(new, decoded)):
                return None
            if kind == TENSOR:
                residual = np.nan_to_num(_difference(wanted, decoded)).tobytes()
        self.residuals[key] = residual
        return (kind, frame) if frame else None


def _difference(new: Values, old: Values) -> Values:
    """In float32. An infinity that has not changed, as in an attention mask, gives 0."""
    difference = np.subtract(new, old, dtype=np.promote_types(new.dtype, np.float32))
    return np.where(new == old, 0, difference).astype(np.float32, copy=False)


def _is_bounded(spec: str) -> bool:
    return _core.describe_spec(spec).stages[0] == "delta_dnn"
