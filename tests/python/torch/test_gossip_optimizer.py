"""GossipOptimizer on Gloo ranks."""

import copy
import io
import os

import gradwire
import pytest
import torch
import torch.distributed as dist
from faults import set_timeout
from gradwire.torch import GossipOptimizer
from ranks import run_ranks, successes
from torch.nn.utils import parameters_to_vector
from training_loop import take_steps


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)


def loss_of(model, rank, step):
    x = torch.randn(4, 10, generator=torch.Generator().manual_seed(100 * step + rank))
    return model(x.to(model.weight.dtype)).square().mean()


def train(model, optimizer, rank, steps):
    take_steps(optimizer, lambda step: loss_of(model, rank, step), steps)
    return parameters_to_vector(model.parameters()).detach()


def reference_weights(model, world, steps):
    """CHOCO-SGD with scaled signs on a ring, at a learning rate that halves in each step."""
    models = [copy.deepcopy(model) for _ in range(world)]
    optimizers = [sgd(m) for m in models]
    public = torch.stack([m.weight.data for m in models])
    for step in range(steps):
        for rank in range(world):
            optimizers[rank].param_groups[0]["lr"] = 0.1 / 2**step
            train(models[rank], optimizers[rank], rank, [step])
        difference = torch.stack([m.weight.data for m in models]) - public
        public += difference.sign() * difference.abs().mean((1, 2), keepdim=True)
        for m, pull in zip(
            models, public.roll(1, 0) + public.roll(-1, 0) - 2 * public, strict=True
        ):
            m.weight.data += 0.4 * pull / 3
    return torch.stack([m.weight.data for m in models])


def follows_the_reference(rank, world):
    torch.manual_seed(rank)
    model = torch.nn.Linear(10, 6, bias=False)
    optimizer = GossipOptimizer(sgd(model), "choco(gamma=0.4)+sign")
    expected = reference_weights(model, world, 5)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    scaler = torch.amp.GradScaler("cpu")
    for step in range(5):
        optimizer.zero_grad()
        scaler.scale(loss_of(model, rank, step)).backward()
        scaler.step(optimizer)
        scaler.update()
        scheduler.step()
    torch.testing.assert_close(model.weight.data, expected[rank])
    spread = float(expected.var(0, correction=0).sum())
    assert optimizer.consensus_error() == pytest.approx(spread, rel=1e-4)
    buffer = torch.tensor(float(rank))
    optimizer.average([buffer])
    torch.testing.assert_close(model.weight.data, expected.mean(0))
    assert (optimizer.consensus_error(), buffer) == (0, (world - 1) / 2)
    model.weight.grad.fill_(1 if rank else torch.inf)  # an overflow skips the local step only
    scaler.step(optimizer)
    assert model.weight.isfinite().all()
    assert optimizer.stats().to_owners.original_bytes == 6 * min(world - 1, 2) * 240


@pytest.mark.parametrize("world", [1, 4])
def test_steps_equal_choco_sgd_in_pytorch(world):
    successes(run_ranks(follows_the_reference, world))


def resumes(rank, world):
    for dtype in (torch.bfloat16, torch.float64):
        model = torch.nn.Linear(10, 6, dtype=dtype)
        model.bias.requires_grad_(False)
        optimizer = GossipOptimizer(sgd(model), "choco+qsgd")
        train(model, optimizer, rank, [0])
        model.bias.requires_grad_(True)
        train(model, optimizer, rank, [1, 2])
        torch.save(optimizer.state_dict(), file := io.BytesIO())
        expected = train(model, optimizer, rank, [3, 4])
        later, saved = optimizer.state_dict(), torch.load(io.BytesIO(file.getvalue()))

        model = torch.nn.Linear(10, 6, dtype=dtype)
        optimizer = GossipOptimizer(sgd(model), "choco+qsgd")
        optimizer.load_state_dict(saved)
        dist.broadcast_object_list(second := [saved], 1)
        for wrong, message in [(second[0], "for 'rank 1'"), (later, "step 5"), ({}, "not one of")]:
            with pytest.raises(gradwire.ArgumentError, match=message):
                optimizer.load_state_dict(saved if rank else wrong)
        assert torch.equal(train(model, optimizer, rank, [3, 4]), expected)
        optimizer.load_state_dict(optimizer.optimizer.state_dict())
        assert optimizer.consensus_error() == 0


@pytest.mark.slow
def test_a_checkpoint_resumes_exactly_and_a_foreign_one_changes_nothing():
    successes(run_ranks(resumes, 2))


def switched_off(rank, world):
    model = torch.nn.Linear(10, 6)
    enabled = GossipOptimizer(sgd(model))
    parallel = torch.nn.parallel.DistributedDataParallel(copy.deepcopy(model))
    parallel.weight = model.weight.detach()  # for loss_of
    os.environ["GRADWIRE_DISABLE"] = "1"
    optimizer = GossipOptimizer(sgd(model))
    optimizer.load_state_dict(enabled.state_dict())
    wanted = train(parallel, sgd(parallel), rank, range(3))
    torch.testing.assert_close(train(model, optimizer, rank, range(3)), wanted)
    assert optimizer.consensus_error() == optimizer.stats().sent_bytes == 0
    enabled.load_state_dict(optimizer.state_dict())
    train(model, enabled, rank, [3])


def test_gradwire_disable_gives_the_steps_of_ddp_and_shares_checkpoints():
    successes(run_ranks(switched_off, 2))


def refuses(rank, world):
    model = torch.nn.Linear(10, 6)
    for wrong, message in [
        ({"spec": "choco+topk"}, "topk"),
        ({"graph": []}, "disconnected"),
        ({"graph": [0, 1]}, "list of edges"),
        ({"optimizer": sgd(torch.nn.Linear(6, 10))}, r"\(10, 6\)"),
        ({"optimizer": torch.optim.SGD}, "instance"),
    ]:
        with pytest.raises(gradwire.ArgumentError, match=message):
            GossipOptimizer(**{"optimizer": sgd(model), **(wrong if rank else {})})
    with pytest.raises(gradwire.ArgumentError, match="GossipOptimizer"):
        gradwire.torch.hook("choco+topk", model=model)


@pytest.mark.slow
def test_one_rank_s_bad_argument_is_an_error_on_all():
    successes(run_ranks(refuses, 2))


def loses_the_last_rank(rank, world, how):
    model = torch.nn.Linear(10, 6)
    optimizer = GossipOptimizer(sgd(model), graph=[(0, 1), (1, 2)])
    train(model, optimizer, rank, [0])
    dist.barrier()
    if how == "stalls" and rank == 1:  # set now, so that a slow start cannot time out
        set_timeout(optimizer, 0.2)
    if rank == 2:
        if how == "dies":
            os._exit(1)
        if how == "stalls":
            dist.recv(torch.empty(1), 0)
            return
        model.weight.data[0, 0] = torch.nan
    try:
        train(model, optimizer, rank, range(world))
    finally:
        if how == "stalls" and rank == 0:
            dist.send(torch.empty(1), 2)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "message"), [("dies", "has died"), ("stalls", "no progress"), ("nan", "not finite")]
)
def test_a_lost_rank_is_an_error_beyond_its_neighbors(how, message):
    for failure in run_ranks(loses_the_last_rank, 3, how)[:2]:
        assert (failure.kind, message in failure.message) == ("TransportError", True), failure
