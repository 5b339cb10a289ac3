"""Compare `auto` with the specs that it chooses from, where they differ by only a few percent.

Two hosts with one core each replay GPT-2's gradients. In each round, a new `auto` makes its choice,
and then all contenders take turns, so that a drift in the machine's speed affects them alike.
Needs root and iproute2.
"""

import argparse
import gc
import sys
import tempfile
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

from bench.common import machine
from bench.common.tables import markdown_table
from bench.training import trainers, worker
from bench.training.captured import capture_missing
from bench.training.run import ELEMENTS, positive
from bench.training.suites import Case
from testbed import ROOT
from testbed.launch import run_ranks

MODEL, HOSTS = "gpt2", 2
FIXED = ("plain", "none", "lossless", "lossless(coder=stored)")
TURN_STEPS = 3  # The first one is not timed, because it follows a pause.
Steps = dict[str, list[dict[str, float]]]


def take_turns(
    contenders: dict[str, trainers.Trainer], gradients: list[torch.Tensor], turns: int
) -> Steps:
    steps: Steps = {spec: [] for spec in contenders}
    for turn in range(turns):
        for spec in list(contenders)[:: -1 if turn % 2 else 1]:
            timed = [worker.timed_step(contenders[spec], gradients) for _ in range(TURN_STEPS)]
            steps[spec] += timed[1:]
    return steps


def report(steps: Steps, choices: list[str]) -> str:
    """All ranks call it."""
    medians = {spec: worker.medians(own) for spec, own in steps.items()}
    plain_ms = medians["plain"]["step_ms"]
    rows = [
        [f"`{spec}`", f"{m['step_ms']:.1f}", f"{plain_ms / m['step_ms']:.2f}", f"{m['cpu_ms']:.1f}"]
        for spec, m in medians.items()
    ]
    best_ms = min(medians[spec]["step_ms"] for spec in ("none", "lossless"))
    return (
        f"{markdown_table(['Spec', 'Step ms', 'Speed-up', 'CPU ms'], rows)}\n\n"
        f"`auto` chose {', '.join(choices)}, and ran at {best_ms / medians['auto']['step_ms']:.3f} "
        "of the speed of the faster of `none` and `lossless`."
    )


def run_host(args: argparse.Namespace) -> None:
    store, timeout = f"file://{args.folder}/store", timedelta(minutes=5)
    dist.init_process_group("gloo", store, timeout, world_size=HOSTS, rank=args.host)
    case = Case("ddp", args.link, HOSTS, MODEL, args.dtype, 1)
    gradients = worker.load_gradients(case, args.captures, args.elements)
    gc.freeze()  # A full collection of PyTorch's modules takes as long as a step.
    fixed = {spec: trainers.ddp(spec, gradients, gradients[0].dtype) for spec in FIXED}
    take_turns(fixed, gradients, 1)
    steps: Steps = {spec: [] for spec in (*FIXED, "auto")}
    choices = []
    for _ in range(args.rounds):
        auto = trainers.ddp("auto", gradients, gradients[0].dtype)
        tuning_steps = worker.tune(auto, gradients)
        choice = auto.stats().choice if auto.stats else None
        choices.append(f"`{choice and choice.spec}` after {tuning_steps} steps")
        for spec, own in take_turns(fixed | {"auto": auto}, gradients, args.turns).items():
            steps[spec] += own
        del auto
        gc.collect()
    text = report(steps, choices)
    if args.host == 0:
        print(text, flush=True)
    dist.barrier()
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--link", default="10gbit")
    add("--dtype", choices=["bf16", "autocast", "f32"], default="bf16")
    add("--elements", type=positive, default=ELEMENTS)
    add("--rounds", type=positive, default=6, help="each with a new `auto` (default: 6)")
    add("--turns", type=positive, default=6, help="of each contender in a round (default: 6)")
    add("--captures", type=Path, default=ROOT / "build/gradients", help="from capture.py")
    add("--host", type=int, help=argparse.SUPPRESS)
    add("--folder", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.host is not None:
        run_host(args)
        return
    revision = machine.committed_revision()
    capture_missing({MODEL}, args.captures)
    host = "{cpu}, {cores} cores".format(**machine.machine())
    print(f"`{machine.command_line()}`, revision {revision}, {host}\n", flush=True)
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", "bench.training.fast_link", *sys.argv[1:]]
        run_ranks(
            args.link, [[*command, f"--host={h}", f"--folder={folder}"] for h in range(HOSTS)]
        )


if __name__ == "__main__":
    main()
