"""``dgc`` is the algorithm of its paper, and its warm-up sends less than plain training."""

import random

import pytest
import torch
import torch.distributed as dist
from gradwire.torch import attach
from paper_dgc import PaperDgc
from ranks import run_ranks, successes
from torch import nn
from torch.nn.parallel import DistributedDataParallel

SIDE = 64
STEPS = 24
RATE = 0.5


def follow_the_paper(rank, world):
    for momentum, nesterov, clip in [(0.9, False, None), (0.9, True, 1.0), (0.0, False, 1.0)]:
        layer = nn.Linear(SIDE, SIDE, bias=False)
        model = DistributedDataParallel(layer)
        optimizer = torch.optim.SGD(model.parameters(), RATE, momentum, nesterov=nesterov)
        # The paper sends 32-bit values. Its algorithm is exact, and sampling only approximates it.
        settings = f"momentum={momentum},nesterov={str(nesterov).lower()},clip={clip or 0}"
        spec = f"dgc(keep=0.001,warmup=8,values=f32,exact=true,{settings},defaults=plain)"
        state = attach(model, spec, optimizer=optimizer)
        paper = PaperDgc(world, SIDE**2, 0.001, 8, momentum, nesterov, clip)
        expected = layer.weight.detach().double().flatten()
        generator = torch.Generator().manual_seed(world)
        for step in range(STEPS):
            gradients = torch.randn(world, SIDE, SIDE, generator=generator)
            # The norms lie on both sides of the limit, which is the square root of the ranks.
            gradients *= 2 * torch.rand(world, 1, 1, generator=generator) * world**0.5 / SIDE
            optimizer.zero_grad()
            (model(torch.eye(SIDE)) * gradients[rank].T).sum().backward()
            optimizer.step()
            expected -= RATE * paper.step(gradients.flatten(1))
            # Weights below 2 take at most a few roundings of 2**-24 in each step.
            error = float((layer.weight.detach().flatten() - expected).abs().max())
            assert error < STEPS * 4 * 2**-24, (spec, step)
        state.close()


@pytest.mark.parametrize("world", [2, 4, pytest.param(8, marks=pytest.mark.slow)])
def test_the_published_settings_follow_the_paper_step_for_step(world):
    successes(run_ranks(follow_the_paper, world))


WARMING = (
    "dgc(warmup=4)",
    "dgc(keep=0.001,warmup=4,defaults=plain)",
    "dgc(keep=0.001,warmup=4,values=f32,way=gather,defaults=plain)",
    "topk(warmup=4,way=two_shot)",
    "sidco(keep=0.001,warmup=4,defaults=plain)",
    "randomk(keep=0.001,warmup=4,unbiased=false,feedback=true,defaults=auto)",
)


def warm_ups_that_send_more(rank, world, seeds):
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    found = []
    mesh = dist.init_device_mesh("cpu", (world,))
    for seed in seeds:
        draw = random.Random(seed)
        spec = WARMING[seed % len(WARMING)]
        dtype = draw.choice([torch.bfloat16, torch.bfloat16, torch.float32])
        is_sharded = draw.random() < 0.6
        model = nn.Linear(256, 256, bias=False)
        if is_sharded:
            fully_shard(model, mesh=mesh, mp_policy=MixedPrecisionPolicy(dtype, dtype))
        else:
            model = DistributedDataParallel(model.to(dtype))
        optimizer = torch.optim.AdamW(model.parameters())
        state = attach(model, spec, optimizer=optimizer, nodes=range(world))
        torch.manual_seed(seed * world + rank)
        phases = 1 if is_sharded else 2
        plain = phases * (world - 1) * dtype.itemsize * 256**2
        before = 0
        for step in range(3):
            (model(torch.eye(256, dtype=dtype)) * torch.randn(256, 256)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            stats = state.stats()
            sent = torch.tensor(stats.sent_bytes - stats.all_gather.sent_bytes)
            dist.all_reduce(sent)
            if (share := (int(sent) - before) / plain) > 1:
                found.append(f"seed {seed}, step {step}: {spec} sent {share:.2f} times as much")
            before = int(sent)
        state.close()
    return found


@pytest.mark.slow
@pytest.mark.parametrize("world", [4, 8, 16])
@pytest.mark.exhaustive(except_for=["4"])
def test_no_step_of_a_warm_up_sends_more_than_plain_training(world):
    seeds = range(world, world + 2 * len(WARMING))
    assert successes(run_ranks(warm_ups_that_send_more, world, seeds))[0] == []
