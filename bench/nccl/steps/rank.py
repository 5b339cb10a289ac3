"""One rank, which times the steps of its jobs as a user would: from one loss to the next."""

import argparse
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist

from testbed.cuda import controls
from testbed.training import recipes
from testbed.training.meter import Meter, sent_bytes
from testbed.training.results import Result
from testbed.training.task import Task


def time_job(job: str, model: str, steps: int, seed: int) -> Result:
    meter = Meter()
    result, marks = meter.result, [(time.perf_counter(), sent_bytes())]

    def end_step(loss: float | None) -> None:
        marks.append((time.perf_counter(), sent_bytes()))
        result.losses.append(loss)
        result.seconds.append(marks[-1][0] - marks[-2][0])
        result.sent_bytes.append(marks[-1][1] - marks[-2][1])

    return meter.end_job(getattr(recipes, job)(Task(model, steps, seed, False, end_step)))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("jobs", nargs="+")
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--model", required=True)
    parser.add_argument("--flops", nargs="+", type=float, required=True, help="per second, by job")
    args = parser.parse_args()
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    for index, (job, speed) in enumerate(zip(args.jobs, args.flops, strict=True)):
        controls.set_speed(speed)
        time_job(job, args.model, args.steps, 1000 * index).save(args.folder, job, dist.get_rank())
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
