"""Seeded matrices whose values repeat, for the codec's tests and benchmarks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

Array = NDArray[Any]


def _dequantized(x: Array, largest: int, group: int) -> Array:
    groups = x.reshape(-1, group)
    scales = np.abs(groups).max(axis=1, keepdims=True) / largest
    return np.asarray(np.rint(groups / scales).astype(np.int8) * scales)


def _drawn(table: Array, count: int) -> Array:
    return table[np.random.default_rng(0).integers(len(table), size=count)]


#: Each turns normal values into a sequence, which is then repeated or cut to their shape.
PATTERNS: dict[str, Callable[[Array], Array]] = {
    "runs of 2": lambda x: x.repeat(2),
    "runs of 49": lambda x: x.ravel()[: x.size // 49 + 1].repeat(49),
    "equal rows": lambda x: x[0],
    "equal sparse rows": lambda x: np.where(x[1] > 1.3, x[0], 0),
    "each row twice": lambda x: x.repeat(2, axis=0),
    "rows from a table of 50": lambda x: _drawn(x[:50], len(x)),
    "period of 7": lambda x: x.ravel()[:7],
    "period of 30,011": lambda x: x.ravel()[:30_011],
    "equal rows in the last third": lambda x: x[np.arange(len(x)).clip(max=2 * len(x) // 3)],
    "3 values": lambda x: _drawn(x.ravel()[:3], x.size),
    "16 values": lambda x: _drawn(x.ravel()[:16], x.size),
    "1,000 values": lambda x: _drawn(x.ravel()[:1000], x.size),
    "3 values in a fifth": lambda x: np.append(_drawn(x.ravel()[:3], x.size // 5), x),
    "rounded": lambda x: (20 * x).round(1) / 20,
    "sparse signs": lambda x: np.where(np.abs(x) > 1.7, np.sign(x) * 0.3, 0),
    "256 vectors of 8": lambda x: _drawn(x.reshape(-1, 8)[:256], x.size // 8),
    "int8, dequantized": lambda x: _dequantized(x, 127, x.size),
    "int8 by row, dequantized": lambda x: _dequantized(x, 127, x.shape[1]),
    "int4 by 32, dequantized": lambda x: _dequantized(x, 7, 32),
    "causal mask": lambda x: np.triu(np.full_like(x, -3.3), 1),
}


def repeating(pattern: str, dtype: DTypeLike, shape: tuple[int, int], seed: int = 0) -> Array:
    """Return a matrix with one of the PATTERNS. Its size must be a multiple of 32."""
    normal = np.random.default_rng(seed).standard_normal(shape)
    values, wanted = np.resize(PATTERNS[pattern](normal), shape), np.dtype(dtype)
    if wanted.kind == "b":
        return values < 0
    if wanted.kind in "iu":
        values = (values * 2.0 ** (8 * wanted.itemsize - 4)).astype(np.int64)
    return values.astype(wanted)
