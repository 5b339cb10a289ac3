"""Per-tensor against uniform choice on pretrained weights: python -m bench.systems.budget."""

from __future__ import annotations

import argparse
import math
import time
from typing import Any

import gradwire
import ml_dtypes  # noqa: F401 (load_file needs it for bfloat16)
import numpy as np
from gradwire import _core
from huggingface_hub import hf_hub_download
from safetensors.numpy import load_file


def measure(weights: dict[str, Any], **options: Any) -> tuple[int, float]:
    """Return the archive's size and the relative L2 error of the decoded matrices."""
    frame = gradwire.compress_batch(weights, **options)
    restored = gradwire.decompress_batch(frame)
    names = [name for name, x in weights.items() if x.ndim > 1 and x.dtype.kind == "f"]
    lost = sum(np.square(restored[name] - weights[name]).sum(dtype=np.float64) for name in names)
    total = sum(np.square(weights[name]).sum(dtype=np.float64) for name in names)
    return len(frame), math.sqrt(lost / total)


def main() -> None:
    """Give the planner exactly the bytes of the best uniform choice at each compression ratio."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="timm/resnet18.a1_in1k")
    parser.add_argument("--ratios", nargs="+", type=float, default=[8, 16])
    arguments = parser.parse_args()
    weights = load_file(hf_hub_download(arguments.model, "model.safetensors"))
    original = sum(x.nbytes for x in weights.values())
    print(f"{arguments.model}: {original} bytes")
    # Like the planner, the uniform choices leave vectors lossless.
    methods = [m.replace(",dense_vectors=false", "") for m in _core.BudgetPlanner.candidates()]
    uniform = {method: measure(weights, method=method) for method in methods}
    for ratio in arguments.ratios:
        error, budget, best = min(
            (e, n, m) for m, (n, e) in uniform.items() if n <= original / ratio
        )
        began = time.process_time()
        size, planned = measure(weights, budget=budget)
        print(f"{best}: {budget} bytes, error {error:.4f}; planned: {size}, error {planned:.4f}")
        print(f"{time.process_time() - began:.1f} CPU seconds to plan, write and check")


if __name__ == "__main__":
    main()
