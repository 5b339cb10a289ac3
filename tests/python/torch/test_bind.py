"""A lossy hook touches only the optimizer and scaler that it is handed."""

import logging
import unittest

import gradwire
import pytest
import torch
from gradwire.torch import ShardedOptimizer, attach
from gradwire.torch._frontends.zero import optimizer as sharded
from lossy_training import bits, loss_of, make_module, train, wrapped
from ranks import run_ranks, successes
from torch.amp import GradScaler
from torch.optim import SGD, AdamW
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks


def process_wide():
    return GradScaler.scale, len(_global_optimizer_pre_hooks), len(_global_optimizer_post_hooks)


def hooks_of(optimizer):
    return sum(len(value) for name, value in vars(optimizer).items() if name.endswith("_hooks"))


def scaled_steps(model, optimizer, scaler, rank):
    """The scale grows every other step, and rank 1 overflows in the fourth."""
    for step in range(8):
        optimizer.zero_grad()
        factor = torch.inf if (rank, step) == (1, 3) else 1.0
        scaler.scale(factor * loss_of(model, rank, step)).backward()
        scaler.step(optimizer)
        scaler.update()
    return bits(model), scaler.get_scale()


def check_bound(rank, world, spec):
    untouched, results = process_wide(), []
    for how in ("discovered", "attach", "bind"):
        model, scaler = wrapped(), GradScaler("cpu", growth_interval=2)
        optimizer = (
            SGD(model.parameters(), 0.1, 0.9) if spec == "dgc" else AdamW(model.parameters())
        )
        given = {"optimizer": optimizer, "scaler": scaler}
        state = attach(model, spec, **(given if how == "attach" else {}))
        if how == "bind":
            state.bind(**given)
        assert (process_wide() == untouched) == (how != "discovered")
        results.append(scaled_steps(model, optimizer, scaler, rank))
        assert hooks_of(optimizer) > 0 or how == "discovered"
        state.close()
        assert (process_wide(), hooks_of(optimizer)) == (untouched, 0)
    assert results[0] == results[1] == results[2]


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["dgc", "topk"])
def test_binding_gives_the_results_of_discovery_and_close_removes_every_hook(spec):
    successes(run_ranks(check_bound, 2, spec))


def check_shared_optimizer(rank, world):
    def run(*binds):
        models = [wrapped(), wrapped()]
        optimizer = AdamW([p for model in models for p in model.parameters()])
        states = [
            attach(model, "topk", optimizer=optimizer if is_bound else None)
            for model, is_bound in zip(models, binds, strict=True)
        ]
        for step in range(6):
            optimizer.step(lambda s=step: [loss_of(m, rank, s).backward() for m in models])
            optimizer.zero_grad()
        for state in states:
            state.close()
        return [bits(model) for model in models]

    with unittest.TestCase().assertLogs("gradwire", logging.INFO) as logs:
        logging.getLogger("gradwire").info("ranks other than 0 log nothing")
        assert run(False, False) == run(True, False) == run(True, True)
    assert sum("no optimizer is bound" in line for line in logs.output) == (rank == 0)


@pytest.mark.slow
def test_one_optimizer_may_train_bound_and_unbound_models():
    successes(run_ranks(check_shared_optimizer, 2))


def check_wrappers(rank, world):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    def run(is_bound):
        optimizer = ZeroRedundancyOptimizer((model := wrapped()).parameters(), AdamW)
        state = attach(model, "topk", optimizer=[optimizer] if is_bound else None)
        train(model, rank, range(6), plain=True, optimizer=optimizer)
        state.close()
        return bits(model)

    assert run(True) == run(False)
    for name, value in [("optimizer", AdamW), ("scaler", "amp"), ("scaler", GradScaler)]:
        with pytest.raises(gradwire.ArgumentError, match=f"{name} must be a torch"):
            attach(wrapped(), "topk", **{name: value if rank else None})
    untouched, case = process_wide(), unittest.TestCase()
    with (case.assertNoLogs if rank else case.assertLogs)("gradwire", logging.WARNING):
        state = attach(wrapped(), "topk", optimizer=AdamW(make_module().parameters()))
    assert process_wide() != untouched  # the right optimizer is still found
    state.close()


@pytest.mark.slow
def test_wrapped_optimizers_are_followed_and_other_objects_refused():
    successes(run_ranks(check_wrappers, 2))


def check_sharded(rank, world):
    def run(is_bound):
        model, scaler = make_module(), GradScaler("cpu", growth_interval=2)
        optimizer = ShardedOptimizer(AdamW, model.parameters(), scaler=scaler if is_bound else None)
        return scaled_steps(model, optimizer, scaler, rank)

    expected = run(False)
    sharded.stepping_scaler = None  # the call stack must not be needed
    assert run(True) == expected


def test_a_sharded_optimizer_reports_overflows_to_its_scaler():
    successes(run_ranks(check_sharded, 2))
