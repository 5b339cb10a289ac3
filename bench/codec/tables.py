"""H.Huff's two claims: the bytes that local tables save, and the time that K-means tables save.

Reads the late gradients of bench.codec.capture, and codes them with the paper's steps.
"""

from __future__ import annotations

import argparse
import json
import math
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import gradwire
import ml_dtypes
import numpy as np
from numpy.typing import NDArray
from safetensors import safe_open

from bench.codec.paper import CAPTURES, HUFFMAN
from bench.common import machine, samples
from bench.common.command import RoundTripError
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table

Array = NDArray[Any]
_SIZES = (
    "## A choice per chunk\n\n"
    "Cells are compressed over original size. `tables=dynamic` has one table per tensor or bucket, "
    "and `tables=hybrid` chooses per chunk. Buckets are flat and close at 25 MiB, as in DDP. The "
    "bf16 gradients are the f32 ones, rounded."
)
_TIMES = (
    "## CPU time\n\n"
    "The late bf16 samples are cut into flat pieces. Each cell is relative to dynamic tables, and "
    "times are the best of five alternating rounds. Static tables are the K-means tables."
)


class Cost(NamedTuple):
    size: float
    encode: float
    decode: float


def buckets(arrays: list[Array], limit: int = 25 << 20) -> Iterator[Array]:
    waiting: list[Array] = []
    for i in reversed(range(len(arrays))):
        waiting.append(arrays[i].ravel())
        if i == 0 or sum(array.nbytes for array in waiting) >= limit:
            yield np.concatenate(waiting)
            waiting = []


def _cost(arrays: list[Array], tables: str) -> Cost:
    named = {str(i): array for i, array in enumerate(arrays)}
    start = time.process_time()
    frame = gradwire.compress_batch(named, method=HUFFMAN.format(tables))
    middle = time.process_time()
    restored = gradwire.decompress_batch(frame)
    end = time.process_time()
    if not all(np.array_equal(x.view("u2"), restored[k].view("u2")) for k, x in named.items()):
        raise RoundTripError(f"{tables} tables: other bytes came back")
    return Cost(len(frame) / sum(array.nbytes for array in arrays), middle - start, end - middle)


def _size_rows(path: Path) -> Iterator[list[str]]:
    with safe_open(path, "np") as file:
        gradient = [file.get_tensor(name) for name in json.loads(file.metadata()["order"])]
    for label, dtype in {"f32": np.float32, "bf16": ml_dtypes.bfloat16}.items():
        tensors = [array.astype(dtype, copy=False) for array in gradient]
        for layout, arrays in {"tensors": tensors, "buckets": list(buckets(tensors))}.items():
            one, local = (_cost(arrays, tables).size for tables in ("dynamic", "hybrid"))
            cells = [f"{one:.4f}", f"{local:.4f}", f"{1 - local / one:.2%}"]
            yield [path.stem.split("-")[0], label, layout, *cells]


def _time_rows(values: Array, kibibytes: int) -> Iterator[list[str]]:
    length = kibibytes * 1024 // values.itemsize
    pieces = np.split(values, range(length, values.size, length))
    best = dict.fromkeys(("dynamic", "static", "hybrid"), np.full(3, math.inf))
    for _ in range(5):
        best = {tables: np.minimum(cost, _cost(pieces, tables)) for tables, cost in best.items()}
    for tables in ("static", "hybrid"):
        size, encode, decode = best[tables] / best["dynamic"]
        yield [f"{kibibytes:,} KiB", tables, f"{size:.3f}", f"{encode:.2f}", f"{decode:.2f}"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, nargs="?", default=CAPTURES)
    parser.add_argument("--output", type=Path, default=OUTPUT / "codec")
    args = parser.parse_args()
    about = machine.provenance()
    full = [p for p in samples.sample_files(args.folder / "full") if p.stem.endswith("late-f32")]
    sizes = markdown_table(
        ["model", "dtype", "layout", "one table", "per chunk", "saved"],
        [row for path in full for row in _size_rows(path)],
    )
    paths = sorted(args.folder.glob("samples/*-late-bf16.safetensors"))
    bits = np.concatenate([t.bits.ravel() for path in paths for t in samples.read_tensors(path)])
    times = markdown_table(
        ["piece", "tables", "size", "encoding time", "decoding time"],
        [row for kib in (1, 16, 1024) for row in _time_rows(bits.view(ml_dtypes.bfloat16), kib)],
    )
    parts = (_SIZES, sizes, _TIMES, times)
    print(write_report(args.output / "tables.md", "The code tables of H.Huff", about, *parts))


if __name__ == "__main__":
    main()
