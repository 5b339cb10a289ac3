"""Train the wide GPT under FSDP2 and HSDP, on two nodes of two ranks, and print its test loss.

With --logical the ranks share one process and model, which is several times cheaper.
"""

from __future__ import annotations

import argparse
import math
import statistics
import tempfile
import time
from collections.abc import Callable
from functools import cache
from pathlib import Path

import gradwire.torch
import torch
import torch._dynamo  # PyTorch would import it on first use, in every rank
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from bench.common import machine
from bench.common.reports import report_text
from bench.common.tables import markdown_table
from bench.methods import train as study
from bench.methods.plan import SEEDS
from testbed.tasks import WideGpt

NODES = [0, 0, 1, 1]
MESHES = {"fsdp2": {"shard": 4}, "hsdp": {"replicate": 2, "shard": 2}}
TASK = WideGpt()


def train(layout: str, spec: str, seed: int, steps: int) -> float:
    """Return the test loss on rank 0."""
    names, shape = zip(*MESHES[layout].items(), strict=True)
    model, mesh = TASK.model(seed), dist.init_device_mesh("cpu", shape, mesh_dim_names=names)
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh, reshard_after_forward=False)
    optimizer, state = TASK.optimizer(model.parameters()), None
    if spec != "dense":
        state = gradwire.torch.attach(model, spec, nodes=NODES, optimizer=optimizer)
    batches = TASK.batches(seed, len(NODES))
    for step in range(steps):
        optimizer.zero_grad()
        TASK.loss(model, next(batches)[dist.get_rank()]).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), TASK.max_norm, foreach=True)
        optimizer.param_groups[0]["lr"] = TASK.rate_at(step, steps)
        optimizer.step()
    if state is not None:
        state.close()
    whole = TASK.model(seed)
    whole.load_state_dict({name: p.full_tensor() for name, p in model.state_dict().items()})
    return TASK.evaluate(whole, "test")["loss"] if dist.get_rank() == 0 else math.nan


def train_logically(layout: str, spec: str, seed: int, steps: int) -> float:
    return _logical_loss(spec if spec == "dense" else f"{layout}:{spec}", seed, steps)


@cache
def _logical_loss(spec: str, seed: int, steps: int) -> float:
    return study.run(study.Job("gpt_wide", spec, seed, steps)).scores.get("loss", math.nan)


def compare(run: Callable[[str, str, int, int], float], args: argparse.Namespace) -> None:
    prints, rows = not dist.is_initialized() or dist.get_rank() == 0, []
    for layout in args.layouts:
        dense = None
        for spec in args.specs:
            losses = []
            for seed in args.seeds:
                began = time.process_time()
                losses.append(run(layout, spec, seed, args.steps))
                if prints:
                    cost = f"{time.process_time() - began:.0f} CPU s in this process"
                    print(f"{layout} {spec} seed {seed}: {losses[-1]:.4f}, {cost}", flush=True)
            mean = statistics.fmean(losses)
            dense = mean if spec == "dense" else dense
            excess = f"{mean / dense - 1:+.2%}" if dense else ""
            rows.append([layout, f"`{spec}`", f"{mean:.4f}", excess])
    if prints:
        table = markdown_table(["Layout", "Spec", "Loss", "Over dense"], rows)
        print(report_text("Accuracy of sharded training", machine.provenance(), table))


def run_rank(rank: int, store: Path, args: argparse.Namespace) -> None:
    dist.init_process_group("gloo", f"file://{store}", world_size=len(NODES), rank=rank)
    compare(train, args)
    dist.barrier()
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    specs = ["dense", "blockwise(bits=8)", "blockwise(bits=4)"]
    parser.add_argument("--specs", nargs="+", default=specs, help="dense comes first")
    parser.add_argument("--layouts", nargs="+", choices=MESHES, default=list(MESHES))
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument("--steps", type=int, default=TASK.steps)
    parser.add_argument("--logical", action="store_true", help="only for dense and blockwise")
    args = parser.parse_args()
    machine.committed_revision()  # The report would otherwise refuse only after all the training.
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    if args.logical:
        compare(train_logically, args)
        return
    _ = TASK.data  # loaded once, before the ranks are forked
    with tempfile.TemporaryDirectory() as folder:
        arguments = (Path(folder, "store"), args)
        torch.multiprocessing.start_processes(run_rank, arguments, len(NODES), start_method="fork")


if __name__ == "__main__":
    main()
