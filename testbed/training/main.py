"""One rank, which runs jobs one after another and saves their results."""

import argparse
import contextlib
import gc
import os
from collections.abc import Callable
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn

from testbed.nccl import cpu_backend
from testbed.training import (
    ACCUMULATING_JOB,
    HYBRID_JOBS,
    JOBS,
    JOBS_WITH_DTYPE,
    SMALL,
    TRAINERS,
    recipes,
    trainers,
)
from testbed.training.meter import Meter
from testbed.training.observing import observing
from testbed.training.task import DTYPES, LEARNING_RATE, Task


def multiply_in_float32() -> torch.library.Library:
    """Most CPUs multiply bf16 matrices very slowly. This lasts as long as the returned object."""

    def mm(a: Tensor, b: Tensor) -> Tensor:
        return torch.mm(a.float(), b.float(), out=torch.empty(0)).to(a.dtype)

    def addmm(c: Tensor, a: Tensor, b: Tensor, **scales: float) -> Tensor:
        return torch.addmm(c.float(), a.float(), b.float(), **scales, out=torch.empty(0)).to(
            a.dtype
        )

    kernels = torch.library.Library("aten", "IMPL")
    kernels.impl("mm", mm, "CPU")
    kernels.impl("addmm", addmm, "CPU")
    return kernels


def _parse_job(text: str) -> tuple[Callable[[Task], nn.Module], torch.dtype, float]:
    name, _, rate = text.partition("@")
    job, _, dtype = name.partition(":")
    if job not in (*JOBS, *HYBRID_JOBS, *TRAINERS, ACCUMULATING_JOB) or (
        dtype and (dtype not in DTYPES or job not in JOBS_WITH_DTYPE)
    ):
        raise ValueError(f"there is no job {text!r}")
    recipe = getattr(trainers if job in TRAINERS else recipes, job)
    return recipe, DTYPES[dtype or "bf16"], float(rate or LEARNING_RATE)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("jobs", nargs="+", metavar="JOB[:DTYPE][@LEARNING_RATE]")
    parser.add_argument("--model", default=SMALL)
    parser.add_argument("--steps", type=int, default=5)
    parser.add_argument("--interrupt", action="store_true")
    parser.add_argument("--timed", action="store_true")
    parser.add_argument("--device", choices=["cuda", "cpu"], default="cuda")
    parser.add_argument("--spec", default="", help="for `attach` under DDP and FSDP")
    args = parser.parse_args(arguments)
    jobs = {job: _parse_job(job) for job in args.jobs}

    if args.device == "cpu":
        _kernels = multiply_in_float32()
        cpu_backend.init_process_group()
    else:
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
        dist.init_process_group("nccl")
    for index, (job, (recipe, dtype, learning_rate)) in enumerate(jobs.items()):
        gc.freeze()  # DeepSpeed collects garbage often, and would visit every module each time.
        meter = Meter()
        # With its own seed, a job repeats nothing of the one before.
        seed = 1000 * index
        task = Task(
            args.model,
            args.steps,
            seed,
            args.interrupt,
            meter.end_step,
            args.device,
            args.spec,
            dtype,
            learning_rate,
        )
        with observing(meter.collective) if args.timed else contextlib.nullcontext():
            model = recipe(task)
        meter.end_job(model).save(args.folder, job, dist.get_rank())
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
