"""Meshes of several dimensions, whose groups are only parts of the job."""

import re

import pytest
import torch
import torch.distributed as dist
from gradwire import ArgumentError, GradwireError
from gradwire.torch import ShardedOptimizer, attach
from ranks import run_ranks, successes
from tampering import ENVELOPE, PAYLOAD, tamper
from torch import nn
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.skipif(torch.__version__ < "2.9", reason="needs PyTorch 2.9")


def shard(module, mesh):
    return dist.fsdp.fully_shard(module, mesh=mesh)


def train(model, optimizer, steps, seed):
    generator = torch.Generator().manual_seed(seed)
    for _ in range(steps):
        optimizer.zero_grad()
        x = torch.randn(8, 64, generator=generator)
        (model(x) - x).square().mean().backward()
        optimizer.step()


def resumed(front_end, mesh):
    """A model that has made 2 steps, then 1 after resuming, and its optimizer."""
    saved = None
    for steps in (2, 1):
        model = nn.Linear(64, 64)
        if front_end == "ShardedOptimizer":
            options = {"lr": 0.1, "group": mesh.get_group(0)}
            state = optimizer = ShardedOptimizer(torch.optim.SGD, model.parameters(), **options)
        else:
            is_ddp = front_end == "DDP"
            group = mesh.get_group(0)
            model = DistributedDataParallel(model, process_group=group) if is_ddp else model
            state = attach(model if is_ddp else shard(model, mesh["across"]), "lossless")
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        if saved is not None:
            state.load_state_dict(saved)
        train(model, optimizer, steps, dist.get_rank())
        saved = state.state_dict()
    return model, optimizer


def check_errors(rank, world):
    mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("across", "within"))
    messages = []
    for front_end, way, at in [
        ("DDP", "all_reduce", PAYLOAD),
        ("FSDP2", "reduce_scatter", ENVELOPE),
        ("ShardedOptimizer", "all_gather", PAYLOAD),
    ]:
        model, optimizer = resumed(front_end, mesh)
        if rank % 2:
            with pytest.MonkeyPatch.context() as patch:
                arm = tamper(patch, way, 1, at)
                if rank == 3:
                    arm()
                with pytest.raises((GradwireError, RuntimeError)) as caught:
                    train(model, optimizer, 1, rank)
            messages.append(str(caught.value).partition("\n")[0])
        dist.barrier()
    model = DistributedDataParallel(nn.Linear(8, 8), process_group=mesh.get_group(0))
    with pytest.raises(ArgumentError, match=f"rank {rank % 2} has .*; rank {rank % 2 + 2} has"):
        attach(model, "lossless" if rank < 2 else "auto")
    return messages


def test_errors_name_the_ranks_and_the_step_of_the_job():
    results = successes(run_ranks(check_errors, 4))
    assert len(results[1]) == len(results[3]) == 3
    for message in results[1] + results[3]:
        assert set(re.findall(r"rank (\d+)", message)) <= {"1", "3"}, message
        assert set(re.findall(r"step (\d+)", message)) == {"3"}, message
