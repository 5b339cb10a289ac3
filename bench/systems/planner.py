"""Policies against fixed specs on a shaped link, and the policies' own cost. Needs root."""

from __future__ import annotations

import argparse
import collections
import gc
import random
import statistics
import sys
import time
from pathlib import Path
from typing import Any

from testbed.launch import run_ranks
from testbed.links import address

FIXED = ["none", "lossless(level=0)", "lossless(level=2)"]
DEFAULT_EVERY = 2000


def compare(options: argparse.Namespace, dtype: str, method: str) -> str:
    """Let auto finish one measurement, and then take steps in turn with the fixed specs."""
    import gradwire.torch

    from bench.training import trainers, worker

    gradients = _gradients(options, dtype)

    def step_ms(trainer: trainers.Trainer) -> float:
        return _step_ms(trainer, gradients)

    auto = trainers.ddp("plain", gradients, gradients[0].dtype)
    state: Any = gradwire.torch.attach(
        auto.model, f"auto(method={method},every={options.steps + 3})"
    )
    tuning = []
    while not state.stats().choice.predicted_step_ms:
        tuning.append(step_ms(auto))
    specs = ["plain", *(FIXED if method == "lossless" else [*FIXED[:2], method])]
    runs = {spec: trainers.ddp(spec, gradients, gradients[0].dtype) for spec in specs} | {
        "auto": auto
    }
    # A step leaves the caches and the allocator to the next, so the order varies.
    orders = (random.Random(k).sample(list(runs), len(runs)) for k in range(options.steps + 2))
    rows = [{spec: step_ms(runs[spec]) for spec in order} for order in orders]
    ms = worker.medians(rows[2:])
    lost = sum(step - ms["auto"] for step in tuning[2:]) / (DEFAULT_EVERY * ms["auto"])
    return (
        f"{options.link}, {dtype}, {method}: ms {ms}, speed-up {ms['plain'] / ms['auto']:.2f}, "
        f"over best fixed {ms['auto'] / min(ms[spec] for spec in specs[1:]) - 1:+.1%}, "
        f"cost {lost:.2%}, tensors {dict(collections.Counter(state.plan().values()))}; "
        f"{state.stats().choice.reason}"
    )


def own_cost(options: argparse.Namespace, spec: str) -> str:
    """The share of 200 steps that goes to estimates, which recur that often, and decisions."""
    from bench.training import trainers

    gradients = _gradients(options, "f32")
    trainer = trainers.ddp(spec, gradients, gradients[0].dtype)
    assert trainer.stats is not None
    steps, spent = [], []
    for _ in range(21 if spec.startswith("adaptive") else 6):
        before = trainer.stats().policy_ms
        steps.append(_step_ms(trainer, gradients))
        spent.append(trainer.stats().policy_ms - before)
    first = next(k for k, ms in enumerate(spent) if ms)
    cost_ms = spent[first] / 200 + statistics.fmean(spent[first + 1 :])
    step_ms = statistics.median(steps[first + 1 :])
    return f"{spec}: {step_ms:.0f} ms per step, policy {cost_ms:.2f} ms, {cost_ms / step_ms:.2%}"


def _step_ms(trainer: Any, gradients: list[Any]) -> float:
    """From one barrier to the end of the next, because specs take turns."""
    import torch.distributed as dist

    dist.barrier()
    start = time.perf_counter()
    trainer.step(gradients)
    dist.barrier()
    return (time.perf_counter() - start) * 1e3


def _gradients(options: argparse.Namespace, dtype: str) -> list[Any]:
    from bench.training.suites import Case
    from bench.training.worker import load_gradients

    case = Case("ddp", options.link, 2, "gpt2", dtype, 1)
    return load_gradients(case, options.captures, options.elements)


def main() -> None:
    """Start both ranks, or be one."""
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("link", help="such as 1gbit or 100mbit+40ms")
    add("cases", nargs="+", help="DTYPE or DTYPE:METHOD for auto; cost:SPEC for another policy")
    add("--captures", type=Path, default="build/gradients", help="from bench.training.capture")
    add("--elements", type=int, default=12_000_000)
    add("--steps", type=int, default=21)
    add("--rank", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.rank is None:
        command = [sys.executable, "-m", "bench.systems.planner", *sys.argv[1:], "--rank"]
        run_ranks(options.link, [[*command, str(rank)] for rank in range(2)])
        return
    import torch.distributed as dist

    dist.init_process_group("gloo", f"tcp://{address(0)}:29500", rank=options.rank, world_size=2)
    gc.disable()  # a full collection takes as long as a step
    for kind, _, spec in (case.partition(":") for case in options.cases):
        line = (
            own_cost(options, spec)
            if kind == "cost"
            else compare(options, kind, spec or "lossless")
        )
        if options.rank == 0:
            print(line, flush=True)
        gc.collect()
    dist.barrier()


if __name__ == "__main__":
    main()
