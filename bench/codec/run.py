"""Measure gradwire and the installed baselines on a folder of .safetensors files.

Writes sizes.json and speed.json, and the report codec.md. bench/README.md has the method.
"""

import argparse
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from bench.codec import memory, peers, report, timing
from bench.codec.ndzip import ndzip_bytes
from bench.common import command, machine, records, samples
from bench.common.reports import OUTPUT
from testbed import ROOT

Baselines = dict[str, peers.Peer]


def sizes(path: Path, baselines: Baselines) -> dict[str, Any]:
    """Size fractions. gradwire's include the file header; the baselines get only the data."""
    tensors, about = samples.read_tensors(path), command.describe(path)
    data_bytes = sum(tensor.bits.nbytes for tensor in tensors)
    others = peers.peer_sizes(baselines, tensors)
    if samples.dtypes_of(tensors) == "f32":
        others["ndzip"] = ndzip_bytes(np.concatenate([tensor.bits.ravel() for tensor in tensors]))
    return {
        "zero_share": about["zero_share"],
        "order0_bound": about["order0_bound"],
        "levels": {
            name: command.round_trip(path, f"--level={level}", *flags) / path.stat().st_size
            for name, (level, flags) in timing.OURS.items()
        },
        "baselines": {name: size / data_bytes for name, size in others.items()},
    }


def speed(path: Path, baselines: Baselines, rounds: int, mebibytes: int) -> dict[str, Any]:
    """Throughput relative to memcpy, and the peak memory of the command line tool."""
    fast = {name: peer for name, peer in baselines.items() if name not in peers.SLOW}
    found = timing.measure(path, fast, rounds, mebibytes)
    memcpy = found[timing.MEMCPY].decode
    return {
        "memcpy_bytes_per_s": round(memcpy),
        "contenders": {
            name: {"size_fraction": size, "encode": encode / memcpy, "decode": decode / memcpy}
            for name, (size, encode, decode) in found.items()
        },
        "memory": memory.measure(path, mebibytes << 20),
    }


def record(
    target: Path, files: list[Path], baselines: Baselines, measure: Callable[[Path], dict[str, Any]]
) -> None:
    versions = {peers.PEERS[name].package: peers.PEERS[name].version() for name in baselines}
    results: dict[str, Any] = {**machine.provenance(), "versions": versions, "files": {}}
    for path in files:
        print(f"{target.stem}: {path.name}", file=sys.stderr, flush=True)
        results["files"][path.stem] = {"sha256": samples.sha256_of(path), **measure(path)}
        records.write(target, results)  # survives an interrupt


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--corpus", type=Path, default=ROOT / "tests/data")
    add("--only", nargs="+", metavar="NAME", help="file names without the extension")
    add("--short", action="store_true", help="time only the first file, on 8 MiB, in one round")
    add("--rounds", "--iterations", type=int, default=3, help="the best one counts")
    add("--output", type=Path, default=OUTPUT / "codec")
    parts = parser.add_mutually_exclusive_group()
    parts.add_argument("--sizes-only", action="store_true")
    parts.add_argument("--speed-only", action="store_true")
    args = parser.parse_args()
    files = [p for p in samples.sample_files(args.corpus) if not args.only or p.stem in args.only]
    if missing := set(args.only or ()) - {path.stem for path in files}:
        parser.error(f"not in {args.corpus}: {', '.join(sorted(missing))}")
    if args.rounds < 1:
        parser.error("--rounds must be at least 1")

    baselines = peers.installed_peers()
    if absent := [name for name in peers.PEERS if name not in baselines]:
        print(f"skipping {', '.join(absent)}; run scripts/setup.sh peers", file=sys.stderr)
    args.output.mkdir(parents=True, exist_ok=True)
    if not args.speed_only:
        record(args.output / "sizes.json", files, baselines, lambda p: sizes(p, baselines))
    if not args.sizes_only:
        os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})  # no codec gains from threads
        timing.keep_freed_memory()
        files, effort = (files[:1], (1, 8)) if args.short else (files, (args.rounds, 64))
        record(args.output / "speed.json", files, baselines, lambda p: speed(p, baselines, *effort))
    print(report.write(args.output))


if __name__ == "__main__":
    main()
