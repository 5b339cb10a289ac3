"""Run the history's policies and index on traces of large jobs, and compare them with an oracle.

With --recordings it instead compares the traces with recordings of real jobs, step by step.
"""

import argparse
import json
import subprocess
import sys
from typing import Any

from bench.common.tables import markdown_table
from bench.nccl.recording import record
from testbed import ROOT
from testbed.nccl import ranks
from testbed.training import SMALL, local_model

KINDS = {"fsdp": "FSDP", "zero3": "ZeRO-3", "lora": "LoRA", "dpo": "DPO", "rl": "RL broadcast"}
RECIPES = {"fsdp": "full_bf16", "zero3": "zero3", "lora": "lora", "rl": "broadcast"}
RECORDED_STEPS = 5
#: A trace has no embedding that is gathered only once, and no small tensors.
TOLERANCE = 0.1
HEADING = [
    "Job",
    "GB",
    "Bytes over oracle",
    "Memory",
    "Peak",
    "Estimate",
    "Index",
    "Longest MB, ms",
]
LEGEND = (
    "A trace is one connection's, with an evaluation every 9 steps and a checkpoint every {}. "
    "Bytes count from the fourth step, and the oracle has the same memory and knows the future. "
    "The other ratios are over the recurring blocks, at the fuller end. ZeRO-3's peak includes "
    "the blocks of its first step."
)


def run(*arguments: str, **options: int) -> dict[str, Any]:
    command = [str(ROOT / "build/release/gradwire_bench_traces"), *arguments]
    command += [f"{name}={value}" for name, value in options.items()]
    return dict(json.loads(subprocess.check_output(command)))


def simulate(kind: str, billions: int, steps: int, checkpoint: int) -> list[str]:
    """Each of NCCL's two channels carries half of the bf16 weights: one byte per parameter."""
    layers = 32 if billions < 30 else 80
    events = {"evaluation": 9, "checkpoint": checkpoint}
    result = run(kind, megabytes=1000 * billions, layers=layers, steps=steps, **events)
    gigabytes = result["recurring_bytes"] / 1e9
    ratios = [f"{result[key]:.2f}" for key in ("over_oracle", "memory", "peak_memory", "demand")]
    index = f"{result['index_bytes'] / gigabytes / 1e9:.2%}"
    return [KINDS[kind], f"{gigabytes:.0f}", *ratios, index, f"{result['longest_ms']:.1f}"]


def compare(kind: str, model: str) -> tuple[list[list[str]], float]:
    """Return rows for the recording and the trace, and their largest final difference."""
    name = f"{model.rpartition('/')[2]}-{RECIPES[kind]}-{RECORDED_STEPS}"
    if not (folder := ranks.FOLDER / "recordings" / name).exists():
        record(RECIPES[kind], local_model(model), RECORDED_STEPS, ranks.PLUGIN, folder)
    real = run("recording", str(folder / "0"))["steps"]
    modeled = run(kind, steps=RECORDED_STEPS)["steps"]
    rows = [
        [f"{KINDS[kind]}, {source}", " ".join(f"{step['sent']:.3f}" for step in steps)]
        + [f"{steps[-1][form]:.0%}" for form in ("references", "deltas")]
        for source, steps in (("recording", real), ("trace", modeled))
    ]
    return rows, max(abs(real[-1][k] - modeled[-1][k]) for k in ("sent", "references", "deltas"))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=list(KINDS))
    parser.add_argument("--billions", nargs="+", type=int, default=[8, 70], help="of parameters")
    parser.add_argument("--steps", type=int, default=65)
    parser.add_argument("--checkpoint", type=int, default=30, help="steps between two")
    parser.add_argument("--recordings", action="store_true")
    parser.add_argument("--model", default=SMALL, help="for the recordings")
    args = parser.parse_args()
    build = [str(ROOT / "scripts/build.sh"), "release", "gradwire_bench_traces"]
    subprocess.check_call(build, stdout=sys.stderr)
    if not args.recordings:
        rows = [
            simulate(kind, size, args.steps, args.checkpoint)
            for size in args.billions
            for kind in args.kinds
        ]
        print(markdown_table(HEADING, rows), LEGEND.format(args.checkpoint), sep="\n")
        return
    results = [compare(kind, args.model) for kind in args.kinds if kind in RECIPES]
    heading = ["Job", "Size fraction by step", "References", "Deltas"]
    print(markdown_table(heading, [row for rows, _ in results for row in rows]))
    if any(difference > TOLERANCE for _, difference in results):
        raise SystemExit(f"a trace differs from its recording by more than {TOLERANCE}")


if __name__ == "__main__":
    main()
