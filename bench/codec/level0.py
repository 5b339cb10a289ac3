"""What allocation and small tensors cost level 0 in Python, on captured gradients.

    python -m bench.codec.level0 DIR [--only TEXT] [--mebibytes N] [--rounds N] [--output FILE]

DIR holds .safetensors files. bench/README.md describes the method.
"""

from __future__ import annotations

import argparse
import importlib.util
import os
import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal, NamedTuple

import gradwire
import numpy as np
from gradwire._tensors.arrays import raw_tensor, to_torch
from gradwire.dtypes import numpy_dtype, parse_dtype
from numpy.typing import NDArray

from bench.codec import peers, timing
from bench.common import machine, samples, tables
from bench.common.reports import write_report

Arrays = list[NDArray[Any]]

SLAB_BYTES = 10 << 20
BATCH_BYTES = 16 << 20
HEADING = ["codec", "encode GB/s", "decode GB/s"]


class Codec(NamedTuple):
    arrays: Arrays
    encode: Callable[[], list[Any]]
    decode: Callable[[list[Any]], list[Any]]


def sample(arrays: Arrays, limit: int) -> Arrays:
    """Draw about `limit` bytes of large tensors; the largest are cut into slabs of whole rows."""
    large = [x for x in arrays if x.nbytes >= peers.SMALL_BYTES]
    slabs = [s for x in large for s in np.array_split(x, min(len(x), -(-x.nbytes // SLAB_BYTES)))]
    random.Random(0).shuffle(slabs)
    count = 1 + int(np.searchsorted(np.cumsum([x.nbytes for x in slabs]), limit))
    return [x.copy() for x in slabs[:count]]


def preallocated(arrays: Arrays) -> Codec:
    compressor, decompressor = gradwire.Compressor(level=0), gradwire.Decompressor()
    buffers = [np.ones(gradwire.compress_bound(x.dtype, x.size), np.uint8) for x in arrays]
    outs = [np.ones_like(x) for x in arrays]
    return Codec(
        arrays,
        lambda: [z[: compressor.compress_into(x, z)] for x, z in zip(arrays, buffers, strict=True)],
        lambda frames: [
            decompressor.decompress(z, out=y) for z, y in zip(frames, outs, strict=True)
        ],
    )


def allocating(arrays: Arrays) -> Codec:
    return Codec(
        arrays,
        lambda: [gradwire.compress(x, level=0) for x in arrays],
        lambda frames: [gradwire.decompress(frame) for frame in frames],
    )


def batch(arrays: Arrays, level: int, framework: Literal["numpy", "torch"] = "numpy") -> Codec:
    named = {f"tensor.{i}": x for i, x in enumerate(arrays)}
    if framework == "torch":
        named = {name: to_torch(*raw_tensor(x)) for name, x in named.items()}
    return Codec(
        arrays,
        lambda: [gradwire.compress_batch(named, level=level)],
        lambda frames: list(gradwire.decompress_batch(frames[0], framework=framework).values()),
    )


def codecs_for(arrays: Arrays, limit: int) -> dict[str, Codec]:
    codecs = {}
    if large := sample(arrays, limit):
        codecs = {"level 0": preallocated(large), "level 0, allocating": allocating(large)}
        codecs["level 0, batch of all tensors"] = batch(arrays, 0)
    if small := [x for x in arrays if 0 < x.nbytes < peers.SMALL_BYTES]:
        size = sum(x.nbytes for x in small)
        many = [x.copy() for _ in range(-(-min(limit, BATCH_BYTES) // size)) for x in small]
        label = f"batch of {size / len(small) / 1e3:.1f} kB tensors"
        codecs |= {f"level {level}, {label}": batch(many, level) for level in (0, 2)}
        if importlib.util.find_spec("torch"):
            codecs[f"level 0, {label}, torch"] = batch(many, 0, "torch")
    return codecs


def time_codec(name: str, codec: Codec) -> timing.Result:
    start = time.process_time()
    frames = codec.encode()
    middle = time.process_time()
    restored = codec.decode(frames)
    end = time.process_time()
    for x, y in zip(codec.arrays, restored, strict=True):
        if not np.array_equal(raw_tensor(x).data, raw_tensor(y).data):
            raise SystemExit(f"{name}: the round trip changed the data")
    n = sum(x.nbytes for x in codec.arrays)
    return timing.Result(sum(map(len, frames)) / n, n / (middle - start), n / (end - middle))


def measure(codecs: dict[str, Codec], rounds: int) -> str:
    """Run the codecs in turn and return a table of each one's best round."""
    best: dict[str, timing.Result] = {}
    for _ in range(rounds):
        results = {name: time_codec(name, codec) for name, codec in codecs.items()}
        best = {name: r.or_better(best.get(name, r)) for name, r in results.items()}
    rows = [[name, *(f"{x / 1e9:.2f}" for x in speeds)] for name, (_, *speeds) in best.items()]
    return tables.markdown_table(HEADING, rows)


def read_arrays(path: Path) -> Arrays:
    tensors = [t for t in samples.read_tensors(path) if t.dtype in peers.FLOATS]
    return [t.bits.view(numpy_dtype(parse_dtype(t.dtype))) for t in tensors]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path)
    parser.add_argument("--only", default="", help="only files whose names contain this")
    parser.add_argument("--mebibytes", type=int, default=96, help="sampled from each file")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--output", type=Path, help="also write the Markdown report here")
    arguments = parser.parse_args()
    paths = [p for p in samples.sample_files(arguments.folder) if arguments.only in p.name]
    if not paths:
        parser.error(f"no file name contains {arguments.only!r}")
    if min(arguments.mebibytes, arguments.rounds) < 1:
        parser.error("--mebibytes and --rounds must be at least 1")
    about, report = machine.provenance(), []
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    timing.keep_freed_memory()
    for path in paths:
        table = measure(codecs_for(read_arrays(path), arguments.mebibytes << 20), arguments.rounds)
        report.append(f"## {path.stem}\n\n{table}")
        print(report[-1], end="\n\n", flush=True)
    if arguments.output:
        write_report(arguments.output, "Level 0", about, *report)


if __name__ == "__main__":
    main()
