"""A learned method (lgc) under DDP: rank 0 trains, all ranks get its network; resumed, given."""

from __future__ import annotations

import io
import json
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

import gradwire  # noqa: E402
from gradwire.torch import attach  # noqa: E402
from lossy_training import bits, sgd, train, wrapped  # noqa: E402
from ranks import run_ranks, successes  # noqa: E402

from testbed.autoencoder import LINEAR_WIDTHS, Autoencoder, Widths  # noqa: E402

pytestmark = pytest.mark.timeout(300)

SPEC = "lgc(keep=0.01,learn=5,dense_below=64,defaults=auto)"
SMALL = Widths((8, 16), 2, (8, 8))


def has_training(state: Any) -> bool:
    return bool(json.loads(state.state_dict()["loop"])["training"])


def check_learned(rank: int, world: int, spec: str, bucket_mb: float) -> Any:
    model = wrapped(bucket_mb)
    state = attach(model, spec)
    optimizer = sgd(model, plain=False)
    random = torch.get_rng_state()
    losses = train(model, rank, range(4), plain=False, optimizer=optimizer)
    assert state.network == b""
    assert has_training(state) == (rank == 0)
    losses += train(model, rank, range(4, 5), plain=False, optimizer=optimizer)
    network = state.network
    assert Autoencoder.from_bytes(network).widths == (
        Widths() if "nonlinear" in spec else LINEAR_WIDTHS
    )
    assert not has_training(state)
    losses += train(model, rank, range(5, 10), plain=False, optimizer=optimizer)
    assert state.network == network
    assert torch.equal(torch.get_rng_state(), random)
    assert state.stats().steps == 10
    assert losses[-1] < losses[0]
    return [*bits(model), network]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("world", "mode", "bucket_mb"),
    [(2, "ring,decoder=nonlinear", 25.0), (2, "server", 0.01), (3, "ring", 0.01)],
)
def test_ranks_learn_one_network_and_go_on_by_it(world: int, mode: str, bucket_mb: float) -> None:
    spec = SPEC.replace("learn", f"mode={mode},learn")
    first, *others = successes(run_ranks(check_learned, world, spec, bucket_mb))
    assert others == [first] * (world - 1)


def check_resumed(rank: int, world: int, stops: list[int]) -> Any:
    """Also where the network has just come, or has been in use."""
    whole = wrapped(find_unused_parameters=True)
    attach(whole, SPEC)
    train(whole, rank, range(8), plain=False)
    for stop in stops:
        before, after = (wrapped(find_unused_parameters=True) for _ in range(2))
        state = attach(before, SPEC)
        optimizer = sgd(before, plain=False)
        train(before, rank, range(stop), plain=False, optimizer=optimizer)
        file = io.BytesIO()
        torch.save([before.module.state_dict(), optimizer.state_dict(), state.state_dict()], file)
        file.seek(0)
        module, momenta, kept = torch.load(file, weights_only=True)
        resumed = attach(after, SPEC)
        after.module.load_state_dict(module)
        optimizer = sgd(after, plain=False)
        optimizer.load_state_dict(momenta)
        resumed.load_state_dict(kept)
        train(after, rank, range(stop, 8), plain=False, optimizer=optimizer)
        assert bits(after) == bits(whole), stop
    return bits(whole)


@pytest.mark.slow
def test_a_job_that_learns_goes_on_as_if_it_had_not_stopped() -> None:
    one, other = successes(run_ranks(check_resumed, 2, [3, 5, 6]))
    assert one == other


def check_given(rank: int, world: int) -> Any:
    """A network given by hand ends the learning, whatever its widths."""
    data = Autoencoder(SMALL, seed=3).to_bytes()
    model = wrapped()
    state = attach(model, SPEC)
    train(model, rank, range(2), plain=False)
    with pytest.raises(gradwire.GradwireError, match="bias at byte"):
        state.set_network(data[:-1])
    assert state.network == b""
    state.set_network(data)
    train(model, rank, range(2, 8), plain=False)
    assert state.network == data
    assert not has_training(state)
    for spec in ("topk(keep=0.01,defaults=plain)", "lossless"):
        other = attach(wrapped(), spec)
        assert other.network == b""
        with pytest.raises(gradwire.ArgumentError):
            other.set_network(data)
    return bits(model)


@pytest.mark.slow
def test_a_network_can_be_given() -> None:
    one, other = successes(run_ranks(check_given, 2))
    assert one == other


def check_damaged_training(rank: int, world: int) -> None:
    model = wrapped()
    state = attach(model, SPEC)
    train(model, rank, range(2), plain=False)
    saved = state.state_dict()
    del saved["ranks"]  # The slots hold a second, sound copy.
    loop = json.loads(saved["loop"])
    damaged = json.dumps(loop | {"training": loop["training"][:400]})
    with pytest.raises(gradwire.ArgumentError, match="training state"):
        state.load_state_dict(saved | {"loop": damaged})


def test_a_damaged_training_state_is_refused() -> None:
    successes(run_ranks(check_damaged_training, 1))
