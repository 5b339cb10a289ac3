"""Train the wide GPT under FSDP2 and HSDP, on two nodes of two ranks, and print its test loss."""

from __future__ import annotations

import argparse
import statistics
import tempfile
import time
from pathlib import Path

import gradwire.torch
import torch
import torch._dynamo  # PyTorch would import it on first use, in every rank
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from bench.common import machine
from bench.common.tables import markdown_table
from bench.common.tasks import WideGpt
from bench.methods.plan import SEEDS

NODES = [0, 0, 1, 1]
MESHES = {"fsdp2": {"shard": 4}, "hsdp": {"replicate": 2, "shard": 2}}
TASK = WideGpt()


def train(mesh: dist.DeviceMesh, spec: str, seed: int, steps: int) -> tuple[float, float]:
    """Return the test loss, and the bytes between nodes as a fraction of a float32 ring's."""
    model = TASK.model(seed)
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
    fraction = 1.0
    if state is not None:
        fraction = state.stats().between_nodes.size_fraction
        state.close()
    whole = TASK.model(seed)
    whole.load_state_dict({name: p.full_tensor() for name, p in model.state_dict().items()})
    return TASK.evaluate(whole, "test")["loss"] if dist.get_rank() == 0 else 0.0, fraction


def run_rank(rank: int, store: Path, args: argparse.Namespace) -> None:
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    dist.init_process_group("gloo", f"file://{store}", world_size=len(NODES), rank=rank)
    rows = []
    for layout in args.layouts:
        names, shape = zip(*MESHES[layout].items(), strict=True)
        mesh, dense = dist.init_device_mesh("cpu", shape, mesh_dim_names=names), None
        for spec in args.specs:
            losses = []
            for seed in args.seeds:
                began = time.process_time()
                loss, fraction = train(mesh, spec, seed, args.steps)
                losses.append(loss)
                if rank == 0:
                    cost = f"{time.process_time() - began:.0f} CPU s on rank 0"
                    print(f"{layout} {spec} seed {seed}: loss {loss:.4f}, {cost}", flush=True)
            mean = statistics.fmean(losses)
            dense = mean if spec == "dense" else dense
            excess = f"{mean / dense - 1:+.2%}" if dense else ""
            rows.append([layout, f"`{spec}`", f"{mean:.4f}", excess, f"{fraction:.3f}"])
    if rank == 0:
        heading = ["Layout", "Spec", "Loss", "Over dense", "Bytes between nodes"]
        print(f"{machine.markdown(machine.provenance())}\n{markdown_table(heading, rows)}")
    dist.barrier()
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    specs = ["dense", "blockwise(bits=8)", "blockwise(bits=4)"]
    parser.add_argument("--specs", nargs="+", default=specs, help="dense comes first")
    parser.add_argument("--layouts", nargs="+", choices=MESHES, default=list(MESHES))
    parser.add_argument("--seeds", nargs="+", type=int, default=SEEDS)
    parser.add_argument("--steps", type=int, default=TASK.steps)
    args = parser.parse_args()
    torch.set_num_threads(1)
    _ = TASK.data  # loaded once, before the ranks are forked
    with tempfile.TemporaryDirectory() as folder:
        arguments = (Path(folder, "store"), args)
        torch.multiprocessing.start_processes(run_rank, arguments, len(NODES), start_method="fork")


if __name__ == "__main__":
    main()
