"""One rank, which runs jobs one after another and saves their results."""

import argparse
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor

from testbed.training import JOBS, SMALL, recipes
from testbed.training.meter import Meter
from testbed.training.task import Task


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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("jobs", nargs="+", choices=JOBS)
    parser.add_argument("--model", default=SMALL)
    parser.add_argument("--steps", type=int, default=5)
    parser.add_argument("--interrupt", action="store_true")
    parser.add_argument("--timed", action="store_true")
    args = parser.parse_args()

    _kernels = multiply_in_float32()
    dist.init_process_group("nccl")
    for index, job in enumerate(args.jobs):
        meter = Meter()
        if args.timed:
            type(dist.group.WORLD).observer = meter.collective
        # With its own seed, a job repeats nothing of the one before.
        task = Task(args.model, args.steps, 1000 * index, args.interrupt, meter.end_step)
        meter.end_job(getattr(recipes, job)(task)).save(args.folder, job, dist.get_rank())
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
