"""One rank of a job, which marks its collectives and steps among the recorder's events."""

import os
import sys
from pathlib import Path
from typing import Any

import torch.distributed as dist

from testbed.training import recipes
from testbed.training.main import multiply_in_float32
from testbed.training.task import Task


def main(folder: str, job: str, model: str, steps: str) -> None:
    stem = Path(folder) / os.environ["RANK"]
    os.environ |= {"REPLAY_DATA": f"{stem}.data", "REPLAY_EVENTS": f"{stem}.events"}
    communicator = sys.modules["testbed.nccl.backend.communicator"].Communicator
    collective = communicator.collective
    with stem.with_suffix(".events").open("a", buffering=1) as events:

        def marked(self: Any, kind: str, *arguments: Any) -> None:
            events.write(f"collective {kind}\n")
            collective(self, kind, *arguments)

        def end_step(_loss: float | None) -> None:
            events.write("step\n")

        communicator.collective = marked
        _kernels = multiply_in_float32()
        dist.init_process_group("nccl")
        getattr(recipes, job)(Task(model, int(steps), 0, False, end_step))
        dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
