"""The default level beside zstd-1 and zlib-1, on seeded tensors with repeated values."""

from __future__ import annotations

import argparse
import tempfile
import time
import timeit
import zlib
from pathlib import Path

import gradwire
import zstandard
from gradwire.dtypes import numpy_dtype

from bench.common import machine
from bench.common.command import RoundTripError
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table
from testbed.repeats import PATTERNS, Array, repeating

_DTYPES = ("f32", "bf16", "f16", "f64", "f8_e4m3", "i8", "i32", "bool")
_SIZES = ["level 1", "level 2", "zstd-1", "zlib-1", "minus zstd-1"]
_HEADING = ["pattern", "dtype", *_SIZES, "GB/s", "row time"]
_LEGEND = (
    "Each tensor has 1,024 x 1,024 elements. Cells are compressed over original size. The last "
    "three columns are for level 2. Its throughput is that of one compression, by CPU time. Where "
    "it uses zstd, the row time is that of reading one row, over the time with `coder=huffman`."
)


def row_seconds(values: Array, coder: str) -> float:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "x.gw"
        path.write_bytes(gradwire.compress_batch({"x": values}, coder=coder))
        with gradwire.open(path) as archive:
            tensor, rows = archive["x"], slice(100, 101)
            return min(timeit.repeat(lambda: tensor[rows], timer=time.process_time, number=1))


def measure(values: Array) -> list[str]:
    data = values.tobytes()
    start = time.process_time()
    frame = gradwire.compress(values)
    seconds = time.process_time() - start
    if gradwire.decompress(frame).tobytes() != data:
        raise RoundTripError("other bytes came back")
    zstd = zstandard.compress(data, 1)
    frames = [gradwire.compress(values, level=1), frame, zstd, zlib.compress(data, 1)]
    row_time = ""
    if gradwire.info(frame).pipeline == "repeats":
        row_time = f"{row_seconds(values, 'auto') / row_seconds(values, 'huffman'):.1f}"
    return [
        *(f"{len(coded) / len(data):.4f}" for coded in frames),
        f"{(len(frame) - len(zstd)) / len(data):+.4f}",
        f"{len(data) / seconds / 1e9:.2f}",
        row_time,
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", type=Path, default=OUTPUT / "codec")
    args = parser.parse_args()
    about = machine.provenance()
    rows = [
        [pattern, dtype, *measure(repeating(pattern, numpy_dtype(dtype), (1024, 1024)))]
        for dtype in _DTYPES
        for pattern in PATTERNS
    ]
    table = markdown_table(_HEADING, rows)
    print(write_report(args.output / "repeats.md", "Repeated values", about, _LEGEND, table))


if __name__ == "__main__":
    main()
