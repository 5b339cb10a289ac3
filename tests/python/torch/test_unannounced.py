"""What a loop does without telling gradwire: it scales its loss, or reads a state during a step."""

import inspect
import signal
import sys

import pytest
import torch
from gradwire.torch import attach
from ranks import run_ranks, successes
from torch import nn
from torch.nn.parallel import DistributedDataParallel

pytestmark = pytest.mark.slow


def last_loss(rank, later_scale):
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Linear(64, 64))
    teacher, test = torch.randn(64, 64) / 8, torch.randn(256, 64)
    optimizer = torch.optim.SGD(model.parameters(), 0.3)
    attach(model, "topk", optimizer=optimizer)
    torch.manual_seed(1 + rank)
    for step in range(80):
        x, scale = torch.randn(64, 64), 65536 if step < 60 else later_scale
        ((model(x) - x @ teacher).square().mean() * scale).backward()
        for parameter in model.parameters():
            parameter.grad /= scale
        optimizer.step()
        optimizer.zero_grad()
    return (model.module(test) - test @ teacher).square().mean().item()


def check_own_scale(rank, world):
    constant = last_loss(rank, 65536)
    # Three steps pass in the old scale. If all twenty did, the errors would be 42%, 17% and 10%.
    for scale, error in ((16384, 0.15), (32768, 0.05), (131072, 0.05)):
        assert last_loss(rank, scale) == pytest.approx(constant, rel=error), scale
    with pytest.raises(RuntimeError, match=r"loss scale has changed by a factor of 0\.0156"):
        last_loss(rank, 1024)


def test_a_small_change_of_the_loss_scale_is_followed_and_a_large_one_refused():
    successes(run_ranks(check_own_scale, 2))


def weights_with_signal(rank, spec, kind, options, step_of_signal):
    """The signal comes just as the optimizer's own code begins."""
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Linear(128, 128))
    optimizer = kind(model.parameters(), 0.01, **options)
    attach(model, spec, optimizer=optimizer)
    groups, read = optimizer.state_dict()["param_groups"], []
    signal.signal(signal.SIGUSR1, lambda *_: read.append(optimizer.state_dict()["param_groups"]))

    def interrupt(frame, event, _):
        if event == "call" and frame.f_code is inspect.unwrap(kind.step).__code__:
            signal.raise_signal(signal.SIGUSR1)

    torch.manual_seed(1 + rank)
    for step in range(8):
        model(torch.randn(8, 128)).square().mean().backward()
        sys.setprofile(interrupt if step == step_of_signal else None)
        optimizer.step()
        sys.setprofile(None)
        optimizer.zero_grad()
    assert read == [groups] * (step_of_signal is not None)
    return model.module.weight.detach()


def check_signal(rank, world):
    sgd = torch.optim.SGD, {"momentum": 0.9, "weight_decay": 0.1}
    for run in [("powersgd", torch.optim.AdamW, {}), ("topk", *sgd), ("dgc", *sgd)]:
        assert weights_with_signal(rank, *run, 5).equal(weights_with_signal(rank, *run, None)), run


def test_reading_the_optimizer_in_a_signal_handler_changes_no_step():
    successes(run_ranks(check_signal, 2))
