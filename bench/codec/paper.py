"""The hybrid Huffman paper's experiment: its coding steps one by one, beside ndzip and zstd.

Reads what bench.codec.capture wrote. docs/papers/codec.md discusses the result.
"""

from __future__ import annotations

import argparse
import json
import statistics
import sys
from pathlib import Path

import gradwire
import numpy as np
import zstandard

from bench.codec.ndzip import ndzip_bytes
from bench.common import machine, samples
from bench.common.command import RoundTripError
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table
from testbed import ROOT

CAPTURES = ROOT / "build/gradients/papers"
HUFFMAN = "lossless(level=1,coder=huffman,zeros=runs,pairs=false,tables={})"
_METHODS = {
    **{f"{tables} tables": HUFFMAN.format(tables) for tables in ("dynamic", "static", "hybrid")},
    "level 2": "lossless",
}
_RESIDUAL_BITS, _EXPONENT_BITS = 4, 8
_LEGEND = (
    "Cells are compressed over original size, and our round trips are verified. The columns from "
    "zero runs to the tables each add a step. The first two are calculated: the coded positions of "
    "the zeros plus the other values as they are, and then with exponents as 4-bit residuals. "
    "zstd and ndzip get all of a file's values as one array, and ndzip's size is calculated from "
    "its format. Gradients under autocast are f32 too.\n"
)

Row = dict[str, float]


def _coded_bytes(tensor: samples.Tensor, bits: np.ndarray, method: str) -> int:
    frame = gradwire.compress(bits, dtype=tensor.dtype.lower(), method=method)
    if not np.array_equal(gradwire.decompress(frame).view(bits.dtype), bits):
        raise RoundTripError(f"{tensor.name} with {method}: other bytes came back")
    return len(frame)


def tensor_sizes(tensor: samples.Tensor, *, every_step: bool) -> Row:
    """Bytes after each step; "zeros" is the bytes that zeros take."""
    bits = tensor.bits
    labels = _METHODS if every_step else ("hybrid tables", "level 2")
    return {
        "zeros": bits.itemsize * int(bits.size - np.count_nonzero(bits)),
        **(_calculated_steps(tensor) if every_step else {}),
        **{label: _coded_bytes(tensor, bits, _METHODS[label]) for label in labels},
    }


def _calculated_steps(tensor: samples.Tensor) -> Row:
    bits = tensor.bits
    values, fraction_bits = bits[bits != 0], 8 * bits.itemsize - 1 - _EXPONENT_BITS
    ones = (bits != 0).astype(bits.dtype) * (127 << fraction_bits)  # they cost next to nothing
    runs = values.nbytes + _coded_bytes(tensor, ones, _METHODS["dynamic tables"])
    counts = np.bincount((values >> fraction_bits).astype(np.uint8), minlength=256)
    # One residual marks an escape, which the exponent follows.
    predicted = np.convolve(counts, np.ones(2**_RESIDUAL_BITS - 1, int)).max()
    saved_bits = _EXPONENT_BITS * predicted - _RESIDUAL_BITS * values.size
    return {"zero runs": runs, "prediction": runs - saved_bits / 8}


def measure(tensors: list[samples.Tensor], *, every_step: bool = True) -> Row:
    sizes = [tensor_sizes(tensor, every_step=every_step) for tensor in tensors]
    totals = {label: sum(size[label] for size in sizes) for label in sizes[0]}
    values = np.concatenate([tensor.bits.ravel() for tensor in tensors])
    totals["zstd-1"] = len(zstandard.compress(values.data, 1))
    totals["ndzip"] = ndzip_bytes(values)
    return {label: total / values.nbytes for label, total in totals.items()}


def channels_last(tensor: samples.Tensor) -> samples.Tensor:
    """Return a convolution's gradient in the memory order of `torch.channels_last`."""
    if len(tensor.shape) != 4:
        return tensor
    bits = np.ascontiguousarray(tensor.bits.transpose(0, 2, 3, 1))
    return tensor._replace(shape=bits.shape, bits=bits)


def _read(path: Path) -> list[samples.Tensor]:
    print(path.name, file=sys.stderr, flush=True)
    return samples.read_tensors(path)


def _table(rows: dict[str, Row]) -> str:
    lines = [
        [
            name,
            *(f"{x:.4f}" for x in row.values()),
            f"{1 - row['hybrid tables'] / row['ndzip']:.1%}",
        ]
        for name, row in rows.items()
    ]
    return markdown_table(["gradient", *next(iter(rows.values())), "hybrid below ndzip"], lines)


def _variants(folder: Path) -> dict[str, Row]:
    paths = folder.glob("variants/*.safetensors")
    rows = {path.stem: measure(_read(path), every_step=False) for path in paths}
    for path in folder.glob("full/*-early-f32.safetensors"):
        tensors = _read(path)
        if sum(len(tensor.shape) == 4 for tensor in tensors) > 1:
            name = path.stem.replace("early-f32", "channels-last")
            rows[name] = measure(list(map(channels_last, tensors)), every_step=False)
    return dict(sorted(rows.items()))


def _runs_table(folder: Path) -> str:
    runs = {path.stem: json.loads(path.read_text()) for path in sorted(folder.glob("*.json"))}
    lines = [
        [
            *(name, f"{run['parameters']:,}", run["data"], str(run["steps"]), str(run["batch"])),
            *(f"{run[key]:.2f}" for key in ("first_loss", "last_loss")),
        ]
        for name, run in runs.items()
    ]
    heading = ["model", "parameters", "data", "steps", "batch", "first losses", "last losses"]
    return markdown_table(heading, lines)


def report(folder: Path) -> str:
    parts = [_LEGEND]
    files = samples.sample_files(folder / "full")
    for suffix, title in {"-f32": "f32", "-autocast": "bf16 autocast"}.items():
        paths = [path for path in files if path.stem.endswith(suffix)]
        if rows := {path.stem.removesuffix(suffix): measure(_read(path)) for path in paths}:
            labels = next(iter(rows.values()))
            mean = {key: statistics.fmean(row[key] for row in rows.values()) for key in labels}
            parts += [f"## {title}\n", _table(rows | {"mean": mean})]
    if rows := _variants(folder):
        parts += ["## Batch and memory order, early and in f32\n", _table(rows)]
    return "\n".join([*parts, "## Training runs\n", _runs_table(folder)])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("folder", type=Path, nargs="?", default=CAPTURES)
    add("--output", type=Path, default=OUTPUT / "codec")
    args = parser.parse_args()
    about = machine.provenance()
    body = report(args.folder)
    print(write_report(args.output / "paper.md", "The hybrid Huffman codec", about, body))


if __name__ == "__main__":
    main()
