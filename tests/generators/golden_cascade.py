"""The tensors of level 0's golden frames: every block flag and stream mode."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import NDArray


def cascade_tensors() -> Iterator[tuple[str, NDArray[Any]]]:
    random = np.random.default_rng(0)
    bf16 = ml_dtypes.bfloat16
    scales = np.exp2(random.normal(-6, 2, (29, 1)) + random.normal(0, 2, 45))
    first, second = random.normal(size=(2, 29, 45)) * scales
    masked = first * (random.random(first.shape) < 0.4)  # zeros of both signs
    for name, values in (("dense", first), ("masked", masked)):
        yield f"bf16-{name}", values.astype(bf16)
        yield f"f16-{name}", values.astype(np.float16)
        yield f"f32-{name}", values.astype(np.float32)
        yield f"amp-{name}", values.astype(bf16).astype(np.float32)
    yield "amp-sum", first.astype(bf16).astype(np.float32) + second.astype(bf16)
    yield "bf16-vector", first.ravel()[:301].astype(bf16)
    embedding = np.zeros((1500, 45), bf16)
    embedding[[3, 364, 365]] = first[:3]  # row 364 lies in two blocks
    yield "bf16-embedding", embedding
    yield "f64", first[:5]
    yield "i32", random.poisson(2, 300).astype(np.int32)
    yield "u8-stored", random.integers(0, 256, 100, np.uint8)
    yield "f32-constant", np.full(1000, 0.5, np.float32)
