"""Seeded inputs. The seed changes their shapes as well as their values."""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from gradwire.dtypes import numpy_dtype
from numpy.typing import NDArray

Array = NDArray[Any]
Shape = tuple[int, ...]
KB, MB = 1000, 1000_000

#: Gradients of other dtypes have a scale of 0.001.
_SCALES = {"f8_e4m3": 4, "f8_e5m2": 4, "i8": 8, "i32": 1000}


class Inputs:
    def __init__(self, seed: Sequence[int]) -> None:
        self.random = np.random.default_rng(seed)

    def matrix_shape(self, size: int, dtype: str) -> Shape:
        """Return a shape of a little under `size` bytes."""
        n = int(size * self.random.uniform(0.85, 1)) // numpy_dtype(dtype).itemsize
        columns = int(math.sqrt(n) * self.random.uniform(0.7, 1.4)) + 1
        return n // columns, columns

    def gradient(self, size: int | Shape, dtype: str = "f32") -> Array:
        """It has heavy tails, and a scale for each row and column. An integer size is in bytes."""
        shape = self.matrix_shape(size, dtype) if isinstance(size, int) else size
        x = self._normal(shape[0], math.prod(shape[1:]))
        x *= 1 + np.abs(x) / 2
        x *= np.exp(0.7 * self._normal(len(x), 1))
        x *= np.exp(0.5 * self._normal(1, x.shape[1]))
        if dtype == "bool":
            return x.reshape(shape) > 1
        if numpy_dtype(dtype).itemsize == 1:
            x = x.clip(-15, 15)
        # A product in doubles fills their mantissas.
        scale = (np.float64 if dtype == "f64" else np.float32)(_SCALES.get(dtype, 1e-3))
        scaled: Array = x.reshape(shape) * np.array([scale])
        return scaled.astype(numpy_dtype(dtype))

    def versions(self, size: int, dtype: str, moved: float) -> tuple[Array, Array]:
        """Return weights, and the same after each has moved by this share of their spread."""
        weights, moves = self._normal(2, *self.matrix_shape(size, dtype))
        scale, element = 20 if dtype in _SCALES else 0.02, numpy_dtype(dtype)
        return (scale * weights).astype(element), (scale * (weights + moved * moves)).astype(
            element
        )

    def widened_from_fp8(self, shape: Shape) -> Array:
        """Return bf16 weights that had been fp8, with a scale for each row."""
        weights = 0.02 * self._normal(*shape)
        scales = np.abs(weights).max(axis=1, keepdims=True) / 448
        narrow = (weights / scales).astype(numpy_dtype("f8_e4m3"))
        widened: Array = (narrow.astype(np.float32) * scales).astype(numpy_dtype("bf16"))
        return widened

    def irregular(self, size: int) -> dict[str, Array]:
        """Return tensors of unusual shapes or values, by name."""
        n = math.prod(self.matrix_shape(size, "bf16"))
        shapes = {
            "bf16 vector": (n,),
            "bf16, 4 columns": (n // 4, 4),
            "bf16, 17 columns": (n // 17, 17),
            "bf16, 8 rows": (8, n // 8),
            "bf16, 3 × 3 kernels": (n // 180, 20, 3, 3),
        }
        found = {name: self.gradient(shape, "bf16") for name, shape in shapes.items()}
        x = self.gradient(size)
        draws, median = self.random.random(x.shape), np.median(np.abs(x))
        for share in (0.02, 0.5, 0.97):
            found[f"f32, {share:.0%} zeros"] = np.where(draws < share, np.float32(0), x)
        return found | {
            "f32, masked to ±0": x * (draws < 0.5),
            "f32, bf16 over 3": x.astype(numpy_dtype("bf16")).astype(np.float32) / 3,
            "f32, half clipped": x.clip(-median, median),
            "bf16 widened from fp8": self.widened_from_fp8(self.matrix_shape(size, "bf16")),
        }

    def small_tensors(self) -> dict[str, list[Shape]]:
        """Return the shapes of models that consist of small tensors, by name."""
        resnet: list[Shape] = []
        widths = [3] + [16] * 37 + [32] * 36 + [64] * 36
        for before, width in itertools.pairwise(widths):
            resnet += [(width, before, 3, 3), (width,), (width,)]
        width = 64 * int(self.random.integers(10, 15))
        return {"ResNet-110": resnet, "192 LoRA matrices": [(8, width), (width, 8)] * 96}

    def _normal(self, *shape: int) -> Array:
        return self.random.standard_normal(shape, np.float32)
