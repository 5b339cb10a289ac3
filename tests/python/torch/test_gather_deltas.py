"""FSDP2 models that gather how parameters differ from the last gather: bits and bytes."""

from __future__ import annotations

import os
from typing import Any

import pytest

torch = pytest.importorskip("torch")

import gradwire  # noqa: E402
from gradwire.torch import attach, stats  # noqa: E402
from ranks import run_ranks, successes  # noqa: E402
from torch import nn  # noqa: E402
from torch.distributed.fsdp import (  # noqa: E402
    FullyShardedDataParallel,
    MixedPrecisionPolicy,
    fully_shard,
)
from torch.nn.parallel import DistributedDataParallel  # noqa: E402
from training_loop import take_steps  # noqa: E402

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.filterwarnings("ignore::FutureWarning"),
]

STEPS = 10
WIDTH, LAYERS = 192, 3
HEADER_BYTES = 48
POLICIES = {
    "bf16 of f32": {"mp_policy": MixedPrecisionPolicy(param_dtype=torch.bfloat16)},
    "f32, gathered once": {"reshard_after_forward": False},
}


def make(**options: Any) -> Any:
    """Layers of one layout, each sharded apart, and a head that the outermost module has."""
    torch.manual_seed(5)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)), nn.Linear(WIDTH, 10))
    for layer in model[:LAYERS]:
        fully_shard(layer, **options)
    return fully_shard(model, **options)


def batch(rank: int, step: int) -> Any:
    return torch.randn(16, WIDTH, generator=torch.Generator().manual_seed(1000 * step + rank))


def bits(tensor: Any) -> bytes:
    return tensor.detach().contiguous().view(-1).view(torch.uint8).numpy().tobytes()


def parameter_bits(model: Any) -> list[bytes]:
    return [bits(p.to_local()) for p in model.parameters() if p.to_local().numel()]


def evaluate(model: Any, rank: int) -> bytes:
    with torch.no_grad():
        return bits(model(batch(rank, 99)))


def train(model: Any, rank: int, first: int, steps: int) -> list[Any]:
    """Losses, and the bits after them."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)

    def loss_at(step: int) -> Any:
        return model(batch(rank, step)).float().pow(2).mean()

    found = take_steps(optimizer, loss_at, range(first, first + steps), zero_after_forward=True)
    return [*found, *parameter_bits(model)]


def live(model: Any, rank: int) -> list[Any]:
    """Train, evaluate in between, go back to the first weights, train on."""
    first = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    found = [*train(model, rank, 0, STEPS), evaluate(model, rank), evaluate(model, rank)]
    model.load_state_dict(first)
    return [*found, evaluate(model, rank), *train(model, rank, STEPS, 3)]


def check_equal(rank: int) -> None:
    for name, policy in POLICIES.items():
        plain = live(make(**policy), rank)
        model = make(**policy)
        state = attach(model, "lossless", gather="delta")
        assert live(model, rank) == plain, name
        assert state.error is None


def check_bytes(rank: int, world: int) -> None:
    model = make(**POLICIES["bf16 of f32"])
    attach(model, "lossless", gather="delta")
    train(model, rank, 0, 1)
    before = stats(model).all_gather
    train(model, rank, 1, STEPS)
    after = stats(model).all_gather
    sent = after.sent_bytes - before.sent_bytes
    assert sent < 0.1 * (after.original_bytes - before.original_bytes)

    evaluate(model, rank)
    before = stats(model).all_gather
    evaluate(model, rank)  # the layers gather what has not changed, their model keeps its own
    after = stats(model).all_gather
    tensors, messages = 2 * LAYERS, LAYERS
    assert after.payload_bytes - before.payload_bytes == (world - 1) * tensors
    assert after.header_bytes - before.header_bytes == (world - 1) * messages * HEADER_BYTES


def check_single_node(rank: int) -> None:
    sent = []
    for gather in ("whole", "delta"):
        model = make(**POLICIES["bf16 of f32"])
        attach(model, "lossless(level=0)", gather=gather)
        train(model, rank, 0, 2)
        sent.append(stats(model).all_gather)
    assert sent[0] == sent[1]


def check_training(rank: int, world: int, nodes: str) -> None:
    check_single_node(rank)
    os.environ["GRADWIRE_NODE"] = nodes[rank]
    check_bytes(rank, world)
    check_equal(rank)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", ["ab", "aba"])
@pytest.mark.exhaustive(except_for=["ab"])
def test_training_has_the_bits_of_fsdp2_in_few_bytes(nodes: str) -> None:
    successes(run_ranks(check_training, len(nodes), nodes))


def check_misuse(rank: int, world: int) -> None:
    with pytest.raises(gradwire.ArgumentError, match="gather must be one of whole, delta"):
        attach(make(), "lossless", gather="deltas")
    with pytest.raises(gradwire.ArgumentError, match="collectives gather whole parameters"):
        attach(make(), "none", gather="delta")
    with pytest.raises(gradwire.ArgumentError, match="a DDP model gathers no parameters"):
        attach(DistributedDataParallel(nn.Linear(3, 3)), "lossless", gather="delta")
    flat = FullyShardedDataParallel(nn.Linear(3, 3), device_id=torch.device("cpu"))
    with pytest.raises(gradwire.ArgumentError, match="FSDP1 gathers its parameters itself"):
        attach(flat, "lossless", gather="delta")
    with pytest.raises(gradwire.ArgumentError, match="gather 'whole'"):
        attach(make(), "lossless", gather="delta" if rank else "whole")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GRADWIRE_DISABLE", "1")
        model = make()
        attach(model, "lossless", gather="delta")
        train(model, rank, 0, 1)
    assert stats(model).plain_bytes > 0


def test_other_models_and_specs_are_refused() -> None:
    successes(run_ranks(check_misuse, 2))
