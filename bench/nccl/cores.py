"""Measure how many bytes one core and two cores move through the plugin, and so the cores needed.

One process sends gradients to itself over loopback, so it does what a rank of a ring does: it
encodes, sends, receives, verifies and decodes the same amount. The kernel's time is included.
A second table shows the history alone, on synthetic weights and without sockets.
"""

import argparse
import os
import statistics
import subprocess
import sys
import time
from collections import deque
from pathlib import Path

import ml_dtypes
import numpy as np

from bench.common.tables import markdown_table
from bench.nccl import inputs, run
from testbed import ROOT
from testbed.links import loopback_bytes
from testbed.nccl import ranks
from testbed.nccl.plugin import Plugin

#: NCCL's default: two connections, each with four messages of 1 MiB under way.
CONNECTIONS, OPEN_MESSAGES, MESSAGE_BYTES = 2, 4, 2**20
LINK_GIGABITS = (10, 25)
HEADING = [
    "Data",
    "Size fraction",
    "GB/s, 1 thread",
    "GB/s, 2 threads",
    "Scaling",
    *(f"Cores for {gigabits} Gbit/s" for gigabits in LINK_GIGABITS),
]
HISTORY_PROGRAM = str(ranks.PLUGIN.with_name("gradwire_bench_history"))
#: The megabytes of weights, and the share of their words that changes in each step.
HISTORY_CASES = [(200, 0), (200, 0.01), (200, 0.1), (200, 0.5)]
HISTORY_CASES += [(megabytes, share) for megabytes in (1000, 2000) for share in (0, 0.1)]
#: From this size on a case takes long, and runs only once.
LARGE_MEGABYTES = 1000
HISTORY_HEADING = [
    "Weights, MB",
    "Words changed",
    "GB/s",
    "Over uncoded",
    "Size fraction",
    "Sender's memory",
    "Receiver's",
    "Resident",
]
HISTORY_LEGEND = (
    "The history alone sends, receives and verifies synthetic weights on one core. *Over uncoded* "
    "is relative to uncoded bf16 on one thread, and memory to the weights. Single runs vary by a "
    "quarter. Every piece is a message here, so acknowledgments weigh more than under NCCL.\n"
)


def ring_traffic(name: str, elements: int, gradients: Path | None) -> np.ndarray:
    """Return what one of two ranks sends: half is its own gradient, and half the sum."""
    dtype = {"bf16": ml_dtypes.bfloat16, "f32": np.float32}[inputs.DATA[name].nccl_type]
    own, other = (np.fromfile(path, dtype) for path in inputs.prepare(name, 2, elements, gradients))
    own[len(own) // 2 :] += other[len(own) // 2 :]
    return own.view(np.uint8)


def transfer(
    plugin: Plugin, pairs: list[tuple[int, int]], data: np.ndarray, out: np.ndarray
) -> None:
    starts = range(0, len(data), MESSAGE_BYTES)
    queues = []
    for index, pair in enumerate(pairs):
        for connection, post, memory in zip(
            pair, (plugin.send, plugin.receive), (data, out), strict=True
        ):
            parts = deque(memory[at : at + MESSAGE_BYTES] for at in starts[index :: len(pairs)])
            queues.append((connection, post, parts, deque[int | None]()))
    while any(parts or requests for _, _, parts, requests in queues):
        for connection, post, parts, requests in queues:
            while parts and len(requests) < OPEN_MESSAGES:
                requests.append(post(connection, parts.popleft()))
            if requests and plugin.test(requests[0]) is not None:
                requests.popleft()


def measure(path: Path, data: np.ndarray, threads: int, compress: str) -> tuple[float, float]:
    """Return the GB/s of original bytes in each direction, and the size fraction on the wire."""
    os.environ["GRADWIRE_NCCL_THREADS"] = str(threads)
    os.environ["GRADWIRE_NCCL_COMPRESS"] = compress
    plugin, out, seconds = Plugin(path), np.zeros_like(data), []
    pairs = [plugin.connect_to_itself() for _ in range(CONNECTIONS)]
    before = loopback_bytes()
    for _ in range(7):
        began = time.perf_counter()
        transfer(plugin, pairs, data, out)
        seconds.append(time.perf_counter() - began)
    fraction = (loopback_bytes() - before) / len(seconds) / len(data)
    for sender, receiver in pairs:
        plugin.call("close_sender", sender)
        plugin.call("close_receiver", receiver)
    if not np.array_equal(data, out):
        raise RuntimeError("the received bytes differ")
    return len(data) / statistics.median(seconds) / 1e9, fraction


def row(label: str, path: Path, data: np.ndarray, compress: str, repeats: int) -> list[str]:
    runs = [[measure(path, data, threads, compress) for threads in (1, 2)] for _ in range(repeats)]
    one, two = (statistics.median(run[index][0] for run in runs) for index in range(2))
    fraction = runs[0][0][1]
    # A full link carries 1 / fraction of its rate in original bytes.
    cores = [gigabits / 8 / fraction / (two / 2) for gigabits in LINK_GIGABITS]
    figures = [f"{value:.2f}" for value in (fraction, one, two, two / one)]
    return [label, *figures, *(f"{count:.1f}" for count in cores)]


def history_row(
    megabytes: int, share: float, path: Path, data: np.ndarray, repeats: int
) -> list[str]:
    """The machine's speed drifts, so each run is compared with an uncoded one right after it."""
    runs = []
    for _ in range(repeats if megabytes < LARGE_MEGABYTES else 1):
        output = subprocess.check_output([HISTORY_PROGRAM, str(megabytes), str(share)])
        speed, *sizes = map(float, output.split())
        runs.append([speed, speed / measure(path, data, 1, "never")[0], *sizes])
    speed, ratio, fraction, *memory = np.median(runs, axis=0)
    figures = [f"{speed:.2f}", f"{ratio:.2f}", f"{fraction:.4f}"]
    return [str(megabytes), f"{share:.0%}", *figures, *(f"{each:.2f}" for each in memory)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--plugin", type=Path, default=ranks.PLUGIN)
    parser.add_argument("--gradients", type=Path, help=f"(default: captured from {inputs.MODEL})")
    parser.add_argument("--elements", type=run.positive, default=24_000_000)
    parser.add_argument("--repeats", type=run.positive, default=7)
    args = parser.parse_args()
    os.environ |= {"NCCL_SOCKET_IFNAME": "lo", "GRADWIRE_NCCL_FORCE": "1"}
    os.environ["GRADWIRE_NCCL_HISTORY"] = "off"  # Each run sends the same gradients several times.
    build = [str(ROOT / "scripts/build.sh"), "release", "gradwire_bench_history"]
    subprocess.check_call(build, stdout=sys.stderr)
    traffic = {name: ring_traffic(name, args.elements, args.gradients) for name in run.BOTH}
    rows = [row(name, args.plugin, data, "always", args.repeats) for name, data in traffic.items()]
    rows.append(row("bf16, not coded", args.plugin, traffic["bf16"], "never", args.repeats))
    print(markdown_table(HEADING, rows))
    rows = [history_row(*c, args.plugin, traffic["bf16"], args.repeats) for c in HISTORY_CASES]
    print(markdown_table(HISTORY_HEADING, rows), HISTORY_LEGEND, sep="\n")
    ratio = float(subprocess.check_output([HISTORY_PROGRAM]))
    print(f"Without repeats, the history adds {ratio - 1:.1%} to the transport's CPU time.")


if __name__ == "__main__":
    main()
