"""The cost of keeping a local checkpoint current, relative to a checkout of the anchor.

    python -m bench.deltas.checkout [--megabytes N] [--versions N] [--runs N]

The store has one anchor, so the chain is as long as the version's number. Times are CPU seconds,
user and system, and the least of several runs. GRADWIRE_CLI names the command.
"""

from __future__ import annotations

import argparse
import os
import resource
import shutil
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path

import gradwire
import ml_dtypes
import numpy as np

TOOL = os.environ.get("GRADWIRE_CLI", "build/release/gradwire")
LAYERS = 64
COLUMNS = 1024
CHANGED_SHARE = 0.014

Checkout = Callable[[Path, int, Path], object]


def publish(store: Path, megabytes: int, versions: int) -> None:
    """Each version moves a share of the bf16 weights by one unit in the last place."""
    random = np.random.default_rng(0)
    shape = (LAYERS, megabytes * 10**6 // (2 * LAYERS * COLUMNS), COLUMNS)
    weights = (0.02 * random.standard_normal(shape, np.float32)).astype(ml_dtypes.bfloat16)
    bits = weights.reshape(-1).view(np.int16)
    publisher = gradwire.WeightPublisher(store, anchor_every=versions + 1)
    for version in range(versions + 1):
        publisher.publish(version, {f"layers.{k}.weight": x for k, x in enumerate(weights)})
        changed = random.integers(bits.size, size=int(CHANGED_SHARE * bits.size))
        bits[changed] += random.choice(np.array([-1, 1], np.int16), changed.size)


def by_command(store: Path, version: int, output: Path) -> None:
    subprocess.run([TOOL, "checkout", "-qf", store, str(version), "-o", output], check=True)


def by_subscriber(store: Path, version: int, output: Path) -> None:
    gradwire.WeightSubscriber(store).update_checkpoint(output, version)


def cpu_seconds() -> float:
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


def measure(checkout: Checkout, store: Path, version: int, held: Path | None, runs: int) -> float:
    """held: the file that the output is a copy of beforehand."""
    output, seconds = store.with_name("output.safetensors"), []
    for _ in range(runs):
        output.unlink(missing_ok=True)
        if held is not None:
            shutil.copy(held, output)
        start = cpu_seconds()
        checkout(store, version, output)
        seconds.append(cpu_seconds() - start)
    return min(seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--megabytes", type=int, default=128)
    parser.add_argument("--versions", type=int, default=40)
    parser.add_argument("--runs", type=int, default=5)
    arguments = parser.parse_args()
    last, runs = arguments.versions, arguments.runs
    print("| Version | Output holds | Command, s | Ratio | `update_checkpoint`, s | Ratio |")
    print("|--:|---|--:|--:|--:|--:|")
    with tempfile.TemporaryDirectory() as folder:
        store, held = Path(folder, "store"), Path(folder, "held.safetensors")
        publish(store, arguments.megabytes, last)
        anchor: list[float] = []
        for version, continues in [
            (0, False),
            (1, True),
            (last // 2, True),
            (last, True),
            (last, False),
        ]:
            if continues:
                by_command(store, version - 1, held)
            repeats = runs if continues or version == 0 else 1
            seconds = [
                measure(checkout, store, version, held if continues else None, repeats)
                for checkout in (by_command, by_subscriber)
            ]
            anchor = anchor or seconds
            cells = [f"{s:.3f} | {s / base:.2f}" for s, base in zip(seconds, anchor, strict=True)]
            before = f"Version {version - 1}" if continues else "Nothing"
            print(f"| {version} | {before} | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
