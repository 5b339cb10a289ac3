"""Measure what lossy methods cost per tensor, as ratios of CPU time on two ranks of one machine.

averager: GradientAverager::average on 2,000 vectors of 256 values, under topk and under lossless.
ddp: a DDP step on ResNet-110's 327 tensors without any computation, under dgc and without gradwire.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import statistics
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

import gradwire.torch
import torch
import torch.distributed as dist

from bench.common.tables import markdown_table
from bench.mpi.jobs import Program
from bench.nccl.command import positive
from testbed import ROOT

WORLD = 2
WARM_UP = 8  # steps
Steps = Sequence[Sequence[float]]  #: for each, the CPU seconds of the method and of its baseline


def time_averager(args: argparse.Namespace) -> Steps:
    with tempfile.TemporaryDirectory() as folder:
        source = Path(__file__).with_suffix(".cc")
        program = Program.compile(args.build, Path(folder, "rank"), source)
        output = program.run_on_one_node(WORLD, [str(WARM_UP + args.steps), "topk", "lossless"])
    return [list(map(float, line.split())) for line in output.splitlines()]


def resnet110_shapes() -> list[tuple[int, ...]]:
    """Those of its convolutions and norms."""
    shapes: list[tuple[int, ...]] = []
    inputs = 3
    for width in [16] * 37 + [32] * 36 + [64] * 36:
        shapes += [(width, inputs, 3, 3), (width,), (width,)]
        inputs = width
    return shapes


class _Model(torch.nn.Module):  # type: ignore[misc]
    def __init__(self) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(map(torch.zeros, resnet110_shapes()))

    def forward(self) -> torch.Tensor:
        """The loss has normal gradients."""
        return torch.stack([(w * torch.randn(w.shape)).sum() for w in self.weights]).sum()


def run_ddp_rank(rank: int, folder: str, count: int) -> Steps:
    torch.set_num_threads(1)
    torch.manual_seed(rank)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group("gloo", f"file://{folder}/store", world_size=WORLD, rank=rank)
    models = [torch.nn.parallel.DistributedDataParallel(_Model()) for _ in range(2)]
    optimizers = [torch.optim.SGD(model.parameters(), 0.1, momentum=0.9) for model in models]
    # With optimizer=, the plain model's steps do not pass through gradwire's hooks.
    spec = "dgc(warmup=0,defaults=tuned)"
    state = gradwire.torch.attach(models[0], spec, optimizer=optimizers[0])

    def time_step(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> float:
        loss = model()
        start = time.process_time()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        return time.process_time() - start

    steps = [list(map(time_step, models, optimizers)) for _ in range(count)]
    state.close()
    dist.destroy_process_group()
    return steps


def time_ddp(args: argparse.Namespace) -> Steps:
    fork = multiprocessing.get_context("fork")
    with tempfile.TemporaryDirectory() as folder, fork.Pool(WORLD) as pool:
        ranks = [(rank, folder, WARM_UP + args.steps) for rank in range(WORLD)]
        return pool.starmap(run_ddp_rank, ranks, chunksize=1)[0]


CASES = {
    "averager": ("`GradientAverager`, 2,000 vectors", "`topk`", "`lossless`", time_averager),
    "ddp": ("DDP, ResNet-110", "`dgc`", "plain DDP", time_ddp),
}


def lower_quartile(seconds: Sequence[float]) -> float:
    return statistics.median_low(sorted(seconds)[: (len(seconds) + 1) // 2])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--cases", nargs="+", choices=CASES, default=list(CASES))
    add("--steps", type=positive, default=64, help="that are timed")
    add("--build", type=Path, default=ROOT / "build/release", help="with the target gradwire_mpi")
    args = parser.parse_args()
    rows = []
    for case, method, baseline, measure in map(CASES.__getitem__, args.cases):
        own, other = map(lower_quartile, zip(*measure(args)[WARM_UP:], strict=True))
        times = [method, f"{1e3 * own:.2f}", baseline, f"{1e3 * other:.2f}"]
        rows.append([case, *times, f"{own / other:.2f}"])
    print(markdown_table(["Case", "Method", "CPU, ms", "Baseline", "CPU, ms", "Ratio"], rows))


if __name__ == "__main__":
    main()
