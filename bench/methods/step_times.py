"""Time the study's training steps with real DDP ranks on shaped links. Needs root and iproute2."""

from __future__ import annotations

import argparse
import json
import statistics
import sys
import tempfile
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

from bench.common import machine, records
from bench.methods import baselines, plan
from bench.methods.results import FOLDER
from bench.methods.train import TASKS
from testbed.launch import run_ranks
from testbed.tasks import Task

RANKS = 4
TIMED_STEPS = {"100mbit+40ms": 11, "1gbit": 41}
_UNTIMED_STEPS = 4
_PAST_WARM_UP = {"dgc": "dgc(warmup=0)", "lgc": "lgc(warmup=0,learn=2)"}


def median_step_s(task: Task, spec: str, steps: int) -> float:
    # On Gloo, PyTorch's PowerSGD hook deadlocks with several buckets.
    bucket_mb = 1024 if spec == "torch_powersgd" else None
    model = torch.nn.parallel.DistributedDataParallel(
        task.model(0), init_sync=False, bucket_cap_mb=bucket_mb
    )
    baselines.register(model, _PAST_WARM_UP.get(spec, spec))
    optimizer, batches = task.optimizer(model.parameters()), task.batches(0, RANKS)
    times = []
    for _ in range(_UNTIMED_STEPS + steps):
        start = time.perf_counter()
        optimizer.zero_grad()
        task.loss(model, next(batches)[dist.get_rank()]).backward()
        if task.max_norm:
            torch.nn.utils.clip_grad_norm_(model.parameters(), task.max_norm)
        optimizer.step()
        times.append(time.perf_counter() - start)
    return round(statistics.median(times[_UNTIMED_STEPS:]), 4)


def work(folder: str, link: str, rank: str) -> None:
    dist.init_process_group(
        "gloo", f"file://{folder}/store", timedelta(minutes=2), world_size=RANKS, rank=int(rank)
    )
    times = {
        task: {
            spec: median_step_s(TASKS[task], spec, TIMED_STEPS[link]) for spec in plan.timed(task)
        }
        for task in plan.TIMED
    }
    Path(folder, rank).write_text(json.dumps(times))
    dist.barrier()
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", type=Path, default=FOLDER)
    parser.add_argument("--worker", nargs=3, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.worker:
        work(*args.worker)
        return
    args.output.mkdir(parents=True, exist_ok=True)
    about = machine.provenance()
    links = {}
    for link in TIMED_STEPS:
        with tempfile.TemporaryDirectory() as folder:
            worker = [sys.executable, "-m", "bench.methods.step_times", "--worker", folder, link]
            run_ranks(link, [[*worker, str(rank)] for rank in range(RANKS)])
            links[link] = json.loads(Path(folder, "0").read_text())
        print(link, links[link], flush=True)
    saved = {"about": about, "links": links}
    records.write(args.output / "step_times.json", saved)


if __name__ == "__main__":
    main()
