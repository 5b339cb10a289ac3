"""The front end that src/README.md builds."""

import re
from pathlib import Path

import pytest
import torch
from gradwire.torch import attach
from ranks import run_ranks, successes
from torch import nn
from torch.nn.parallel import DistributedDataParallel

GUIDE = Path(__file__).parents[3] / "src/README.md"


def source():
    return re.search(r"## Add a front end.*?```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1]


def make():
    torch.manual_seed(3)
    model = nn.Sequential(nn.Linear(70, 90), nn.Tanh(), nn.Linear(90, 70))
    return model, torch.optim.AdamW(model.parameters(), lr=0.01)


def train(model, optimizer, rank, steps, average=lambda: None):
    for step in steps:
        optimizer.zero_grad()
        x = torch.randn(8, 70, generator=torch.Generator().manual_seed(10 * step + rank))
        model(x).pow(2).mean().backward()
        average()
        optimizer.step()
    return torch.cat([p.detach().flatten() for p in model.parameters()])


def check(rank, world, spec):
    exec(source(), names := {})
    model, optimizer = make()
    attach(parallel := DistributedDataParallel(model), spec, optimizer=optimizer)
    expected = train(parallel, optimizer, rank, range(6))

    model, optimizer = make()
    first = names["Averager"](model, optimizer, spec)
    train(model, optimizer, rank, range(3), first.average)
    first.session.close()
    second = names["Averager"](model, optimizer, spec)
    second.session.load_state_dict(first.session.state_dict())
    assert torch.equal(train(model, optimizer, rank, range(3, 6), second.average), expected)
    return second.session.stats()


@pytest.mark.parametrize(("spec", "most"), [("none", 1), ("lossless", 0.95), ("topk", 0.1)])
def test_the_front_end_trains_like_ddp_and_resumes(spec, most):
    assert len(source().splitlines()) < 100
    for stats in successes(run_ranks(check, 2, spec)):
        assert stats.steps == 6
        assert stats.size_fraction <= most
