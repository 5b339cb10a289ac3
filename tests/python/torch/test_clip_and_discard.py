"""Error feedback follows what the loop does with a backward pass: applies, clips or drops it."""

import gc
import weakref

import pytest
import torch
import torch.distributed as dist
from gradwire.torch import Rule, ShardedOptimizer, attach
from ranks import run_ranks, successes
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

SPECS = [
    *("topk", "dgc(warmup=0)", "powersgd", "acpsgd", "efsign", "onebit", "randomk"),
    "threshold(bound=0.01)",
    *("sidco(warmup=0)", "qsgd(feedback=true)", "gennorm", "co3", "thc", "lhc", "probcomp"),
    *("sparseloco", "lgreco", "lgc(warmup=0)", "sgc"),
]


def layer():
    torch.manual_seed(0)
    return nn.Linear(96, 96, bias=False)


def hybrid(module):
    names = ("replicas", "shards")
    return fully_shard(module, mesh=dist.init_device_mesh("cpu", (2, 1), mesh_dim_names=names))


def prepared(front_end, spec):
    if front_end is ShardedOptimizer:
        model = layer()
        return model, ShardedOptimizer(torch.optim.SGD, model.parameters(), spec=spec, lr=0.01)
    model = front_end(layer())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    attach(model, spec, optimizer=optimizer)
    return model, optimizer


def backward(model, step, factor=1.0):
    random = torch.Generator().manual_seed(9 * step + dist.get_rank())
    x, y = torch.randn(2, 16, 96, generator=random)
    (factor * (model(x) - y).square().mean()).backward()


def clip(model, optimizer, max_norm):
    if isinstance(optimizer, ShardedOptimizer):
        optimizer.clip_grad_norm_(max_norm)
    else:
        nn.utils.clip_grad_norm_(model.parameters(), max_norm)


def weight(model):
    (found,) = model.parameters()
    return (found.to_local() if hasattr(found, "to_local") else found).detach().clone()


def last_update(front_end, spec, spike, max_norm):
    """The size of the fourth update after a batch that may be bad; clipping ends with it."""
    model, optimizer = prepared(front_end, spec)
    for step in range(10):
        optimizer.zero_grad()
        backward(model, step, spike if step == 5 else 1.0)
        if step == 5:
            clip(model, optimizer, max_norm)
        before = weight(model)
        optimizer.step()
    return (weight(model) - before).norm()


def check_spike(rank, world):
    cases = [(DistributedDataParallel, spec) for spec in SPECS]
    for front_end, spec in [*cases, (hybrid, "topk"), (ShardedOptimizer, "topk")]:
        usual = last_update(front_end, spec, 1.0, 0.2)
        assert last_update(front_end, spec, 1000.0, 0.2) < 3 * usual, (front_end, spec)
        # What the loop has not clipped is still owed to the weights.
        if spec in SPECS[:7]:  # the others have sent it by then
            assert last_update(front_end, spec, 1000.0, 1e9) > 10 * usual, (front_end, spec)


@pytest.mark.slow
def test_a_clipped_spike_does_not_come_back():
    successes(run_ranks(check_spike, 2))


def after_discards(front_end, spec, factor):
    model, optimizer = prepared(front_end, spec)
    for step in range(6):
        optimizer.zero_grad(set_to_none=step % 2 == 0)
        backward(model, step)
        optimizer.step()
        optimizer.zero_grad()
        backward(model, 100 + step, factor)  # as a GAN's generator does to its discriminator
        if front_end is ShardedOptimizer:
            clip(model, optimizer, 1e9)  # which reduces
    return weight(model)


def check_discards(rank, world):
    cases = [(DistributedDataParallel, spec) for spec in SPECS]
    for front_end, spec in [*cases, (hybrid, "topk"), (ShardedOptimizer, "topk")]:
        # A power of two leaves the first discarded pass the same warm start.
        small, large = (after_discards(front_end, spec, factor) for factor in (2.0**20, 2.0**30))
        torch.testing.assert_close(small, large, msg=f"{front_end} {spec}")


@pytest.mark.slow
def test_discarded_gradients_do_not_train_the_model():
    successes(run_ranks(check_discards, 2))


def check_scheduler(rank, world):
    for register in ("register_step_pre_hook", "register_step_post_hook"):
        for binds in (True, False):
            model = DistributedDataParallel(nn.Linear(96, 96))
            optimizer = torch.optim.AdamW(model.parameters(), lr=1.0)
            scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
            state = attach(model, "topk", optimizer=optimizer if binds else None)
            getattr(optimizer, register)(lambda *_, scheduler=scheduler: scheduler.step())
            for step in range(4):
                optimizer.zero_grad()
                backward(model, step)
                optimizer.step()
            state.close()
            assert optimizer.param_groups[0]["lr"] == 1 / 16


def test_a_scheduler_in_a_step_hook_changes_the_users_groups():
    successes(run_ranks(check_scheduler, 2))


def check_stages(rank, world):
    for wrap in (DistributedDataParallel, hybrid):
        plain, model = wrap(layer()), wrap(layer())
        for step, spec in enumerate(["topk", "lossless", "lossless(level=2)"]):
            with torch.no_grad():
                model(torch.ones(96))
            state = attach(model, spec)
            for one in (plain, model):
                one.zero_grad()
                backward(one, step)
            state.close()
            assert state.stats().steps == 1
        (ours,), (theirs,) = model.parameters(), plain.parameters()
        assert torch.equal(ours.grad, theirs.grad)

    with torch.device("meta"):
        model = nn.Linear(96, 96)
    state = attach(hybrid(model), "topk", rules=[Rule(role="bias", spec="none")])
    model.to_empty(device="cpu").reset_parameters()
    backward(model, 0)
    assert state.stats().lossy.elements == 96 * 96
    released = weakref.ref(model)
    del model
    gc.collect()
    assert released() is None


@pytest.mark.slow
def test_a_model_is_attached_again_or_on_the_meta_device_and_can_be_freed():
    successes(run_ranks(check_stages, 2))
