"""One rank, which times the steps of its jobs as a user would: from one loss to the next."""

import os
import sys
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


def main(model: str, steps: str, *speeds: str) -> None:
    """Each of `speeds` is JOB=FLOPS_PER_SECOND."""
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    for index, (job, speed) in enumerate(text.split("=") for text in speeds):
        controls.set_speed(float(speed))
        time_job(job, model, int(steps), 1000 * index).save(Path(), job, dist.get_rank())
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
