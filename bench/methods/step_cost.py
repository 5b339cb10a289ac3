"""Measure the CPU time of a DDP step under lossy specs, beside that of another installation.

Two ranks replay heavy-tailed gradients without any computation, and SGD with momentum applies them.
The installations take turns, and their weights and saved states are compared bit by bit.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import multiprocessing
import os
import statistics
import subprocess
import sys
import tempfile
import time
from typing import Any

import gradwire.torch
import torch
import torch.distributed as dist

from bench.common.tables import markdown_table

WORLD = 2
WARM_UP = 3  # steps
SHAPE = (1024, 2048)
_SHIFTS = 2**16  # Each gradient begins at another element of one pool of values.


class _Replay(torch.autograd.Function):  # type: ignore[misc]
    @staticmethod
    def forward(context: Any, _: torch.Tensor, gradient: torch.Tensor) -> torch.Tensor:
        context.gradient = gradient
        return torch.zeros(())

    @staticmethod
    def backward(context: Any, _: torch.Tensor) -> tuple[torch.Tensor, None]:
        return context.gradient, None


class _Model(torch.nn.Module):  # type: ignore[misc]
    def __init__(self, tensors: int, dtype: torch.dtype) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(
            torch.zeros(SHAPE, dtype=dtype) for _ in range(tensors)
        )
        self._pool = (torch.randn(SHAPE[0] * SHAPE[1] + _SHIFTS) ** 3).to(dtype)

    def forward(self) -> Any:
        starts = torch.randint(_SHIFTS, (len(self.weights),)).tolist()
        return sum(
            _Replay.apply(weight, self._pool[start : start + weight.numel()].view(SHAPE))
            for weight, start in zip(self.weights, starts, strict=True)
        )


def measure(spec: str, args: argparse.Namespace) -> tuple[float, float, str]:
    """Return the CPU milliseconds of a backward pass and of a step, and a hash of the results."""
    torch.manual_seed(dist.get_rank())
    module = _Model(args.tensors, getattr(torch, args.dtype))
    model = torch.nn.parallel.DistributedDataParallel(module, gradient_as_bucket_view=True)
    optimizer = torch.optim.SGD(model.parameters(), 1e-3, momentum=0.9)
    state = gradwire.torch.attach(model, spec, optimizer=optimizer, threads=1)
    state.set_loss_scale(args.loss_scale)
    passes, steps = [], []
    for _ in range(WARM_UP + args.steps):
        start = time.process_time()
        model().backward()
        passes.append(time.process_time() - start)
        optimizer.step()
        optimizer.zero_grad()
        steps.append(time.process_time() - start)
    saved = state.state_dict()
    digest = hashlib.sha256(saved["loop"].encode())
    for tensor in [*model.parameters(), *filter(torch.is_tensor, saved.values())]:
        digest.update(tensor.detach().view(torch.uint8).numpy())
    state.close()
    backward, step = (1e3 * statistics.median(seconds[WARM_UP:]) for seconds in (passes, steps))
    return backward, step, digest.hexdigest()


def run_rank(rank: int, folder: str, args: argparse.Namespace) -> None:
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group("gloo", f"file://{folder}/store", world_size=WORLD, rank=rank)
    found = {spec: measure(spec, args) for spec in args.specs}
    dist.destroy_process_group()
    if rank == 0:
        print(json.dumps(found), flush=True)


def run_job(args: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory() as folder:
        fork = multiprocessing.get_context("fork").Process
        ranks = [fork(target=run_rank, args=(rank, folder, args)) for rank in range(WORLD)]
        for rank in ranks:
            rank.start()
        for rank in ranks:
            rank.join()
    sys.exit(any(rank.exitcode for rank in ranks))


def compare(args: argparse.Namespace) -> str:
    command = ["-m", "bench.methods.step_cost", *sys.argv[1:], "--job"]
    runs = [
        [json.loads(subprocess.check_output([py, *command])) for py in (args.old, sys.executable)]
        for _ in range(args.rounds)
    ]
    rows = []
    for spec in args.specs:
        row = [f"`{spec}`"]
        for kind in range(2):
            old, new = (statistics.median(run[k][spec][kind] for run in runs) for k in range(2))
            row += [f"{old:.0f}", f"{new:.0f}", f"{new / old:.2f}"]
        is_identical = len({job[spec][2] for run in runs for job in run}) == 1
        rows.append([*row, "identical" if is_identical else "differ"])
    heading = ["Spec", "Backward: old, ms", "new", "ratio", "Step: old, ms", "new", "ratio", "Bits"]
    return markdown_table(heading, rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("old", help="the Python interpreter of the other installation")
    add("--specs", nargs="+", default=["dgc(warmup=0)", "topk"])
    add("--tensors", type=int, default=12, help="of 2 million elements each")
    add("--dtype", choices=["float32", "bfloat16", "float16"], default="float32")
    add("--loss-scale", type=float)
    add("--steps", type=int, default=12)
    add("--rounds", type=int, default=3)
    add("--job", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.job:
        run_job(args)
    print(compare(args))


if __name__ == "__main__":
    main()
