"""Meshes of several dimensions, whose groups are only parts of the job."""

import logging
import os
import re
from logging.handlers import BufferingHandler

import pytest
import torch
import torch.distributed as dist
from faults import ENVELOPE, HEADER, PAYLOAD, tamper
from gradwire import ArgumentError, GradwireError
from gradwire.torch import Rule, ShardedOptimizer, attach
from ranks import run_ranks, successes
from torch import nn
from torch.nn.parallel import DistributedDataParallel


def shard(module, mesh):
    return dist.fsdp.fully_shard(module, mesh=mesh)


def train(model, optimizer, steps, seed, spike=None):
    """spike: a step whose gradients are a hundred times as large, and are clipped."""
    generator = torch.Generator().manual_seed(seed)
    for step in range(steps):
        optimizer.zero_grad()
        x = torch.randn(8, 64, generator=generator)
        (model(x) - x).square().mean().mul(100 if step == spike else 1).backward()
        for parameter in model.parameters() if step == spike else ():
            parameter.grad.div_(100)
        optimizer.step()


def record_warnings():
    logging.getLogger("gradwire.torch").addHandler(handler := BufferingHandler(100))
    return lambda: " ".join(record.getMessage() for record in handler.buffer)


def size_fraction(mesh, spec, rules, assigns):
    torch.manual_seed(0)
    model = shard(nn.Sequential(nn.Linear(64, 256), nn.Linear(256, 64)), mesh)
    for layer in model if assigns else ():  # as Transformers does while it loads
        layer.weight = nn.Parameter(layer.weight.detach().clone())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    state = attach(model, spec, rules, optimizer=optimizer)
    train(model, optimizer, 2, dist.get_rank())
    state.close()
    return state.stats().size_fraction


def check_specs_apply(rank, world):
    warnings, flat = record_warnings(), dist.init_device_mesh("cpu", (2,))
    hybrid = dist.init_device_mesh("cpu", (2, 1), mesh_dim_names=("replicate", "shard"))
    for mesh, spec, rules in [
        (hybrid, "powersgd", None),
        (hybrid, "lossless", [Rule("0.weight", spec="qsgd")]),
        (flat, "qsgd", None),
        (flat, "blockwise(bits=4)", None),
    ]:
        assert size_fraction(mesh, spec, rules, True) == size_fraction(mesh, spec, rules, False)
    assert "optimizer=" not in warnings()

    model = shard(nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 64)), flat)
    hidden = model.pop(1)
    attach(model, "qsgd")
    model.append(hidden)
    with pytest.raises(ArgumentError, match="cannot match a gradient to its parameter"):
        model(torch.ones(8, 64)).sum().backward()

    for wrap in (DistributedDataParallel, lambda module: shard(module, hybrid)):
        attach(model := wrap(nn.Linear(64, 64).double()), "qsgd")
        for _ in range(2):
            model(torch.ones(8, 64).double()).sum().backward()
    return warnings().count("does not apply to float64 gradients")


def test_a_lossy_spec_applies_or_says_that_it_does_not():
    assert successes(run_ranks(check_specs_apply, 2)) == [2, 0]


def check_experts(rank, world):
    mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    for spec, dimension in [("powersgd", "shard"), ("qsgd", "replicate")]:
        torch.manual_seed(0)
        model = nn.Sequential()
        model.dense, model.experts = nn.Linear(64, 256), nn.Linear(256, 64)
        shard(model.experts, mesh[dimension])
        shard(model, mesh)
        with pytest.raises(ArgumentError, match=r"experts\.weight has none\. Exempt"):
            attach(model, spec)
        state = attach(model, spec, [Rule("experts.*", spec="lossless")])
        train(model, torch.optim.SGD(model.parameters(), lr=0.1, foreach=False), 3, rank)
        assert state.plan()["dense.weight"].startswith(spec)
        assert "experts.weight" not in state.plan()
        state.load_state_dict(state.state_dict())
        state.close()


@pytest.mark.slow
def test_experts_without_replicas_stay_lossless_beside_lossy_layers():
    successes(run_ranks(check_experts, 4))


def tensor_parallel(mesh):
    """The ranks split the first two layers unevenly, and both hold the last two."""
    from torch.distributed.tensor import parallel

    torch.manual_seed(0)
    model = nn.Sequential(*map(nn.Linear, (64, 131, 64, 256), (131, 64, 256, 64)))
    plan = {"0": parallel.ColwiseParallel(use_local_output=False), "1": parallel.RowwiseParallel()}
    return shard(parallel.parallelize_module(model, mesh["tensor"], plan), mesh["across", "within"])


def check_copies(rank, world):
    dependent = ["lgreco(every=2,method=qsgd)", "adaptive(target_ms=0.01)", "auto(method=topk)"]
    dependent += ["sign", "qsgd(way=two_shot)"]
    copies = []
    for shape, specs in [
        ((2, 1, 2), ["topk", *dependent]),
        ((1, 2, 2), ["qsgd", "sign", "lgreco"]),
    ]:
        mesh = dist.init_device_mesh("cpu", shape, mesh_dim_names=("across", "within", "tensor"))
        for spec in ["blockwise", *specs]:
            model = tensor_parallel(mesh)
            optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5, foreach=False)
            state = attach(model, spec, optimizer=optimizer)
            train(model, optimizer, 14, rank // 2, spike=3)
            if spec != "blockwise":
                is_spared = state.plan()["2.weight"] == "lossless"
                assert is_spared == (spec in dependent if shape[0] == 2 else spec == "lgreco")
                assert state.plan()["0.weight"] != "lossless" or shape[0] == 1  # a small shard
            state.close()
            copies.append((spec, [p.to_local().tolist() for p in model[2:].parameters()]))
    return copies


@pytest.mark.slow
def test_the_copies_of_tensor_parallelism_stay_equal():
    copies = successes(run_ranks(check_copies, 4))
    assert copies[::2] == copies[1::2]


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
        ("DDP", "all_reduce", HEADER),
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
    os.environ["GRADWIRE_NODE"] = "a" if rank < 2 else ""
    with pytest.raises(ArgumentError, match=f"on rank {rank % 2} but not on rank {rank % 2 + 2}"):
        attach(model, "lossless")
    return messages


@pytest.mark.slow
def test_errors_name_the_ranks_and_the_step_of_the_job():
    results = successes(run_ranks(check_errors, 4))
    assert len(results[1]) == len(results[3]) == 4
    for message in results[1] + results[3]:
        assert set(re.findall(r"rank (\d+)", message)) <= {"1", "3"}, message
        assert set(re.findall(r"step (\d+)", message)) == {"3"}, message
