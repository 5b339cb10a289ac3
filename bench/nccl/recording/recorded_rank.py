"""One rank of a job, which marks its steps among the recorder's events."""

import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from testbed.training import recipes
from testbed.training.task import Task


def main(folder: str, job: str, model: str, steps: str) -> None:
    stem = Path(folder) / os.environ["RANK"]
    os.environ |= {"RECORDED_DATA": f"{stem}.data", "RECORDED_EVENTS": f"{stem}.events"}
    dist.init_process_group("nccl")
    unrecorded = dist.new_group(backend="gloo")
    with stem.with_suffix(".events").open("a", buffering=1) as events:

        def end_step(_loss: float | None) -> None:
            # A kernel can end before its data is sent, so only the peer knows that a step is over.
            torch.cuda.synchronize()
            dist.barrier(unrecorded)
            events.write("step\n")

        getattr(recipes, job)(Task(model, int(steps), 0, False, end_step))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
