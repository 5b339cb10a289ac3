"""Delay compensation, against optimizers that are given the expected settings by hand."""

import copy
import unittest
import warnings
from functools import partial

import pytest
import torch
from gradwire.torch import attach
from gradwire.torch._loop import delay
from lossy_training import bits, loss_of, train, wrapped
from ranks import run_ranks, successes
from torch.optim import SGD, Adam, AdamW, NAdam
from torch.testing import assert_close

SPEC = "topk(keep=0.125,delay={},defaults=plain)"  # a delay of 7 steps
STEPS = 12
LOGS = unittest.TestCase()


def fit(rank, spec, make_optimizer, steps=STEPS):
    model = wrapped()
    attach(model, spec)
    train(model, rank, range(steps), plain=True, optimizer=make_optimizer(model.parameters()))
    return list(model.parameters())


def fit_by_hand(rank, make_optimizer, options_at):
    model = wrapped()
    attach(model, SPEC.format("ignore"))
    groups = [{"params": [p for p in model.parameters() if p.dim() == dim]} for dim in (2, 1)]
    optimizer = make_optimizer(groups)
    for step in range(STEPS):
        optimizer.param_groups[0].update(options_at(step))
        train(model, rank, [step], plain=True, optimizer=optimizer)
    return list(model.parameters())


def adam_options(step):
    return {"betas": (1 - 1 / (10 - min(step, 7)), 0.5 if step < 8 else 0.75)}


def sgd_options(step):
    horizon = max(10 - step, 10 / 3)
    return {"momentum": 1 - 1 / horizon, "dampening": 1 - 10 / horizon}


def check_settings(rank, world):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the module uses the deprecated torch.jit.script
        from torch.distributed.optim import ZeroRedundancyOptimizer

    class Subclass(AdamW):
        pass

    spec, sgd = SPEC.format("compensate"), partial(SGD, lr=0.1, momentum=0.9, weight_decay=0.01)
    with LOGS.assertNoLogs("gradwire", "WARNING"):
        wanted = fit_by_hand(rank, sgd, sgd_options)
        assert_close(fit(rank, spec, sgd), wanted)
        for kind in (Adam, partial(AdamW, foreach=True), Subclass):
            adam = partial(kind, betas=(0.9, 0.5))
            wanted = fit_by_hand(rank, adam, adam_options)
            assert_close(fit(rank, spec, adam), wanted)
        zero = partial(ZeroRedundancyOptimizer, optimizer_class=AdamW, betas=(0.9, 0.5))
        assert_close(fit(rank, spec, zero), wanted)

    # The momentum that dgc takes over is shortened once, not again in the optimizer.
    assert_close(
        fit(rank, "dgc", partial(sgd, weight_decay=0)),
        fit(rank, "dgc(momentum=0.9)", partial(SGD, lr=0.1)),
    )
    for undelayed in ("topk(keep=1)", f"topk(start={STEPS})"):
        assert_close(fit(rank, undelayed, AdamW), fit(rank, "none", AdamW))


@pytest.mark.slow
def test_only_delayed_parameters_get_a_shorter_momentum():
    successes(run_ranks(check_settings, 2))


def check_loops(rank, world):
    """A closure, two models in one optimizer, and a restart from a checkpoint."""
    wanted, saved = fit(rank, "topk", AdamW), [None] * 5
    for steps in (range(5), range(5, STEPS)):
        models = [wrapped(), wrapped()]
        optimizer = AdamW([p for model in models for p in model.parameters()])
        parts = [*models, optimizer, *(attach(model, "topk") for model in models)]
        for part, state in zip(parts, saved, strict=True):
            if state:
                part.load_state_dict(state)
        (group,) = optimizer.param_groups

        def closure(optimizer, models, step):
            assert len(optimizer.param_groups) == 1
            optimizer.zero_grad()
            for model in models:
                loss_of(model, rank, step).backward()
            return step

        for step in steps:
            call = partial(closure, optimizer, models, step)
            assert (optimizer.step(call) if step % 2 else optimizer.step(closure=call)) == step
        assert optimizer.param_groups[0] is group
        assert group["betas"] == (0.9, 0.999)
        saved = copy.deepcopy([part.state_dict() for part in parts])
    assert_close([list(model.parameters()) for model in models], [wanted] * 2, rtol=0, atol=0)
    return bits(models[0])


@pytest.mark.slow
def test_the_loop_sees_its_own_groups_and_resumes_exactly():
    first, second = successes(run_ranks(check_loops, 2))
    assert first == second


def check_warnings(rank, world):
    for spec, optimizer, text in [
        ("topk(keep=0.01,defaults=plain)", AdamW, "delay=compensate"),
        ("topk", NAdam, "lower its momentum"),
    ]:
        with LOGS.assertLogs("gradwire", "WARNING") as logs:
            found = fit(rank, spec, optimizer)
        assert [text in line for line in logs.output] == [True]
        plain = "" if spec == "topk" else ",keep=0.01,defaults=plain"
        silent = f"topk(delay=ignore{plain})"
        with LOGS.assertNoLogs("gradwire", "WARNING"):
            assert_close(found, fit(rank, silent, optimizer), rtol=0, atol=0)
    with LOGS.assertNoLogs("gradwire", "WARNING"):
        fit(rank, "topk", partial(NAdam, betas=(0.5, 0.999)))
        fit(rank, "topk(keep=0.5,defaults=plain)", AdamW)
        fit(rank, "qsgd", NAdam)


@pytest.mark.slow
def test_a_long_delay_that_is_not_compensated_gets_one_warning():
    successes(run_ranks(check_warnings, 1))


@pytest.mark.parametrize("loads", [False, True])
def test_checkpoints_after_an_interrupted_step_have_the_users_groups(loads):
    layer = torch.nn.Linear(2, 2)
    optimizer = AdamW(layer.parameters())
    before = optimizer.state_dict()
    delay.split_groups(optimizer, {layer.weight: 99}, {})
    assert [group["betas"][0] for group in optimizer.param_groups] == [0, 0.9]
    if loads:
        optimizer.load_state_dict(before)
    assert optimizer.state_dict() == before
