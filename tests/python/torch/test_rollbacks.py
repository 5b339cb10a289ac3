"""A pass counts only if an optimizer steps with it, whatever else becomes of the weights."""

from functools import partial

import pytest
import torch
import torch.distributed as dist
from gradwire.torch import ShardedOptimizer, attach
from ranks import run_ranks, successes
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel
from torch.optim import SGD

TOPK = "topk(keep=0.02,values=f32)"
SPECS = (TOPK, "dgc(keep=0.02,warmup=0)", "powersgd")


class Given(nn.Module):
    """Its gradients are seeded noise, and do not depend on its weights."""

    def __init__(self):
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(64, 64) for _ in range(2))

    def forward(self, step):
        random = torch.Generator().manual_seed(9 * step + dist.get_rank())
        return sum((w * torch.randn(w.shape, generator=random)).sum() for w in self.weights)


def weights_of(model):
    return [getattr(p, "full_tensor", p.detach)().detach().clone() for p in model.parameters()]


def under_ddp(spec, make=lambda weights: [SGD(weights, 0.125, 0.5)], binds=True):
    model = DistributedDataParallel(Given())
    optimizers = make(list(model.parameters()))
    return model, optimizers, attach(model, spec, optimizer=optimizers if binds else None)


def under_fsdp2(spec):
    model = fully_shard(Given(), mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizers = [SGD(model.parameters(), 0.125, 0.5)]
    return model, optimizers, attach(model, spec, optimizer=optimizers)


def under_sharded_optimizer(spec):
    model = Given()
    optimizer = ShardedOptimizer(SGD, model.parameters(), spec=spec, lr=0.125)
    return model, [optimizer], optimizer


JOBS = {
    "bound": under_ddp,
    "found": partial(under_ddp, binds=False),
    "several": partial(under_ddp, make=lambda weights: [SGD([w], 0.125) for w in weights]),
    "ZeRO": partial(under_ddp, make=lambda w: [ZeroRedundancyOptimizer(w, SGD, lr=0.125)]),
    "FSDP2": under_fsdp2,
    "ShardedOptimizer": under_sharded_optimizer,
}


def check_rollbacks(rank, world, name):
    def train(spec, rolls_back):
        """Three spikes are skipped. Halving the weights after each is undone without rounding."""
        model, optimizers, state = JOBS[name](spec)
        for step in range(10):
            is_spike = step in (4, 5, 6)
            (model(step) * (1e4 if is_spike else 1)).backward()
            for weight in model.parameters() if rolls_back and step == 7 else ():
                weight.detach().mul_(8)
            for optimizer in optimizers:
                is_spike or optimizer.step()
                optimizer.zero_grad()
            for weight in model.parameters() if rolls_back and is_spike else ():
                weight.detach().div_(2)
        found = weights_of(model)
        state.close()
        return found

    for spec in SPECS:
        torch.testing.assert_close(train(spec, True), train(spec, False), rtol=0, atol=0)


@pytest.mark.parametrize(
    "name",
    [name if name == "bound" else pytest.param(name, marks=pytest.mark.slow) for name in JOBS],
)
def test_skipped_spikes_stay_out_if_the_loop_then_changes_the_weights(name):
    successes(run_ranks(check_rollbacks, 2, name))


def check_fused(rank, world):
    def train(is_fused, unscales):
        """The optimizer also has another weight, whose gradient overflows in one step."""
        model, other = DistributedDataParallel(Given()), nn.Parameter(torch.zeros(1))
        optimizer = SGD([*model.parameters(), other], 0.125, fused=is_fused)
        scaler = torch.amp.GradScaler("cpu")
        state = attach(model, TOPK, optimizer=optimizer, scaler=scaler)
        for step in range(6):
            scaler.scale(model(step) + other.sum() * (torch.inf if step == 3 else 1)).backward()
            if unscales:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        state.close()
        return weights_of(model)

    expected = train(False, False)
    for unscales in (False, True):
        torch.testing.assert_close(train(True, unscales), expected)


@pytest.mark.slow
def test_a_step_that_a_fused_optimizer_skips_for_another_weight_does_not_count():
    successes(run_ranks(check_fused, 2))


def check_new_optimizer(rank, world):
    def update(is_replaced):
        """Return all that the steps from the sixth on apply, with the residual before them."""
        model, (optimizer,), state = under_ddp(TOPK, lambda weights: [SGD(weights, 0.125)])
        for step in range(9):
            if step == 4 and is_replaced:
                optimizer = SGD(model.parameters(), 0.125)
            if step == 5:
                before = weights_of(model)
            model(step).backward()
            if step != 4 or is_replaced:
                optimizer.step()
            optimizer.zero_grad()
        state.close()
        return [new - old for new, old in zip(weights_of(model), before, strict=True)]

    torch.testing.assert_close(update(True), update(False))


@pytest.mark.slow
def test_an_optimizer_that_replaces_the_bound_one_is_followed_from_its_second_step():
    successes(run_ranks(check_new_optimizer, 2))


def check_masters(rank, world):
    def train(is_swapped):
        """The optimizer steps copies, which it has got before or after it was bound."""
        model = DistributedDataParallel(Given())
        weights = list(model.parameters())
        masters = [weight.detach().clone() for weight in weights]
        optimizer = SGD(weights if is_swapped else masters, 0.125)
        state = attach(model, TOPK, optimizer=optimizer if is_swapped else None)
        optimizer.param_groups[0]["params"] = masters
        for step in range(6):
            model(step).backward()
            for weight, master in zip(weights, masters, strict=True):
                master.grad, weight.grad = weight.grad, None
            optimizer.step()
        state.close()
        return masters

    torch.testing.assert_close(train(True), train(False), rtol=0, atol=0)


@pytest.mark.slow
def test_passes_count_once_an_optimizer_has_swapped_the_weights_for_copies():
    successes(run_ranks(check_masters, 2))


def check_removed_group(rank, world):
    def train(frozen):
        model = DistributedDataParallel(Given())
        optimizer = SGD([{"params": []}, {"params": model.parameters()}], 0.125)
        state = attach(model, TOPK, optimizer=optimizer)
        for steps in (range(2), frozen, range(5, 8)):
            group = optimizer.param_groups.pop() if steps is frozen else None
            for step in steps:
                model(step).backward()
                optimizer.step()
                model.zero_grad()
            if group:
                optimizer.add_param_group(group)
        state.close()
        return list(model.parameters())

    torch.testing.assert_close(train(range(2, 5)), train([]), rtol=0, atol=0)


@pytest.mark.slow
def test_passes_stay_out_while_a_group_is_out_of_its_optimizer():
    successes(run_ranks(check_removed_group, 2))
