"""The tensors of the golden frames of `dhuff` and `hhuff`: each predictor, code and zero."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import ml_dtypes
import numpy as np
from numpy.typing import NDArray


def hybrid_huffman_tensors() -> Iterator[tuple[str, NDArray[Any], dict[str, Any]]]:
    """Yield each frame's name, its tensor and the arguments of `compress`."""
    random = np.random.default_rng(0)
    bf16 = ml_dtypes.bfloat16
    weights = random.normal(0, 0.02, 300)
    rows = random.normal(size=(8, 160)) * np.exp2(random.normal(-9, 2, (8, 1)))
    kernels = np.exp2(random.normal(-9, 3, (40, 1))) * random.normal(1, 0.1, (40, 9))
    outliers = kernels.ravel() * np.where(np.arange(360) % 50 == 7, 2.0**125, 1)
    # Powers of two have no fraction bits, which keeps this frame of two blocks small.
    powers = np.exp2(random.integers(-1, 1, 16384 + 33))
    tensors = {
        "constant-f32": weights.astype(np.float32),
        "mean-bf16": rows.astype(bf16),
        "previous-f16": (kernels * 64).astype(np.float16),
        "wrapping-bf16": np.where(np.arange(360) % 50 == 8, 1e-39, outliers).astype(bf16),
        "autocast-sum": weights.astype(bf16).astype(np.float32) + weights[::-1].astype(bf16),
        "masked-bf16": (rows * (random.random(rows.shape) < 0.2)).astype(bf16),
        "only-zeros-f32": (weights * 0).astype(np.float32),
        "two-blocks-bf16": powers.astype(bf16),
    }
    for method in ("dhuff", "hhuff"):
        for name, tensor in tensors.items():
            yield f"{method}-{name}", tensor, {"method": method}
    sparse = np.where(np.repeat(random.random(60) < 0.5, 5), weights, 0).astype(bf16)
    for zeros in ("runs", "bitmap"):
        yield f"hhuff-{zeros}-bf16", sparse, {"method": f"hhuff(zeros={zeros},checksum=false)"}
