"""The inputs and measurements of dense.py. As a script, it also runs under other releases."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

import gradwire
import ml_dtypes
import numpy as np
import zstandard

_COLUMNS, _ROUNDS = 1403, 5


def _cases(elements: int) -> Iterator[tuple[str, Any, Any]]:
    rows = max(elements // _COLUMNS, 1)
    weights, moves = np.random.default_rng(0).standard_normal((2, rows, _COLUMNS), np.float32)
    row = np.arange(rows)[:, None]
    bf16, fp8 = ml_dtypes.bfloat16, ml_dtypes.float8_e4m3fn
    cases: list[tuple[str, Any, Any]] = [
        ("bf16, moved by 0.005%", bf16, 0.00005),
        ("bf16, moved by 0.3%", bf16, 0.003),
        ("bf16, moved by 5%", bf16, 0.05),
        ("f16, moved by 1%", np.float16, 0.01),
        ("f32, moved by 0.1%", np.float32, 0.001),
        ("fp8, moved by 5%", fp8, 0.05),
        ("fp8, moved by 30%", fp8, 0.3),
        ("bf16, moved by 30%", bf16, 0.3),
        ("f32, moved by 50%", np.float32, 0.5),
        ("bf16, half frozen and half moved by 100%", bf16, row >= rows // 2),
        ("bf16, 2% of rows moved by 100%", bf16, row % 50 == 7),
    ]
    for name, dtype, share in cases:
        spread = 40 if dtype is fp8 else 0.02
        moved = weights + share * moves
        yield name, (spread * weights).astype(dtype), (spread * moved).astype(dtype)


def _measure(old: Any, new: Any) -> dict[str, Any]:
    frame, raw = gradwire.compress(new, reference=old), new.tobytes()
    held, zstd = old.copy(), zstandard.ZstdCompressor(level=1)
    calls: dict[str, Callable[[], object]] = {
        "encode": lambda: gradwire.compress(new, reference=old),
        "apply": lambda: gradwire.apply(frame, held),
        "compress": lambda: gradwire.compress(new),
        "zstd": lambda: zstd.compress(raw),
    }
    least = dict.fromkeys(calls, float("inf"))
    for _ in range(_ROUNDS):
        np.copyto(held, old)
        for name, call in calls.items():
            start = time.process_time()
            call()
            least[name] = min(least[name], time.process_time() - start)
    assert held.tobytes() == raw
    bits = f"u{new.itemsize}"
    return {
        "changed": float(np.mean(old.view(bits) != new.view(bits))),
        "is_delta": frame != gradwire.compress(new),
        "size": len(frame) / len(raw),
        "encode_gb_per_s": len(raw) / least["encode"] / 1e9,
        "apply_gb_per_s": len(raw) / least["apply"] / 1e9,
        "over_zstd": least["encode"] / least["zstd"],
        "over_compress": least["encode"] / least["compress"],
    }


def measure(elements: int) -> list[dict[str, Any]]:
    return [{"case": name} | _measure(old, new) for name, old, new in _cases(elements)]


if __name__ == "__main__":
    print(json.dumps(measure(int(sys.argv[1]))))
