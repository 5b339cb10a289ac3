"""ShardedOptimizer: the parameters of the plain optimizer, bit for bit, on every rank."""

from __future__ import annotations

import hashlib
import io
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

import gradwire  # noqa: E402
from gradwire.torch import (  # noqa: E402
    ShardedOptimizer,
    merge_optimizer_states,
    reference_mean,
)
from gradwire.torch._frontends.zero import owned as _owned  # noqa: E402
from ranks import run_ranks, successes  # noqa: E402
from torch import distributed as dist  # noqa: E402
from torch import nn  # noqa: E402

pytestmark = pytest.mark.timeout(300)

STEPS = 6


class Model(nn.Module):
    """Shapes that no number of ranks divides, a channels-last kernel, a scalar, a frozen layer."""

    def __init__(self) -> None:
        super().__init__()
        self.kernel = nn.Conv2d(3, 7, 3, padding=1).to(memory_format=torch.channels_last)
        self.first, self.second = nn.Linear(7 * 16, 61), nn.Linear(61, 37)
        self.branch = nn.Linear(61, 37)
        self.frozen = nn.Linear(37, 37).requires_grad_(False)
        self.scale = nn.Parameter(torch.tensor(1.5))
        self.last = nn.Linear(37, 10, bias=False)

    def forward(self, x: Any, branch: bool) -> Any:
        x = torch.relu(self.first(torch.relu(self.kernel(x)).flatten(1)))
        x = self.second(x) + self.branch(x) if branch else self.second(x)
        return self.last(self.frozen(torch.relu(x)) * self.scale)


class Reference:
    """The plain optimizer on float32 copies, by ``reference_mean`` of all ranks' gradients."""

    def __init__(self, optim_class: Any, model: Any, **options: Any) -> None:
        self.parameters = list(model.parameters())
        self.masters = [p.detach().clone().float() for p in self.parameters]
        self.optimizer = optim_class(self.masters, **options)

    def zero_grad(self) -> None:
        for parameter in self.parameters:
            parameter.grad = None

    def step(self) -> None:
        ranks: list[Any] = [None] * dist.get_world_size()
        dist.all_gather_object(ranks, [p.grad for p in self.parameters])
        for master, grads in zip(self.masters, zip(*ranks, strict=True), strict=True):
            known = next((grad for grad in grads if grad is not None), None)
            if known is None:
                master.grad = None
                continue
            values = [torch.zeros_like(known) if grad is None else grad for grad in grads]
            master.grad = reference_mean(values).float()
        self.optimizer.step()
        for parameter, master in zip(self.parameters, self.masters, strict=True):
            parameter.data.copy_(master)


def model(seed: int = 5, dtype: Any = torch.float32) -> Any:
    torch.manual_seed(seed)
    return Model().to(dtype)


def backward(model: Any, rank: int, step: int) -> None:
    """Gradients of a batch; rank 0 alone uses the branch in some steps, no rank in others."""
    random = torch.Generator().manual_seed(1000 * step + rank)
    x = torch.randn(8, 3, 4, 4, generator=random).to(model.last.weight.dtype)
    branch = (step % 3 == 0 and rank == 0) or step % 3 == 1
    y = torch.randint(10, (8,), generator=random)
    nn.functional.cross_entropy(model(x, branch).float(), y).backward()


def digest(model: Any) -> str:
    values = [p.detach().flatten().view(torch.uint8).numpy().tobytes() for p in model.parameters()]
    return hashlib.sha256(b"".join(values)).hexdigest()


def digests(model: Any) -> set[str]:
    """Of all ranks' parameters."""
    found = [""] * dist.get_world_size()
    dist.all_gather_object(found, digest(model))
    return set(found)


ADAMW = {"lr": 1e-2, "weight_decay": 0.1}
SGD = {"lr": 0.1, "momentum": 0.9, "nesterov": True}


def check_equal(rank: int, world: int) -> None:
    for dtype, gradients, optim_class, options in [
        (torch.float32, torch.float32, torch.optim.AdamW, ADAMW),
        (torch.bfloat16, torch.bfloat16, torch.optim.AdamW, {**ADAMW, "amsgrad": True}),
        (torch.bfloat16, torch.float32, torch.optim.SGD, SGD),
    ]:
        plain = model(5, dtype)
        reference = Reference(optim_class, plain, **options)
        ours = model(5 + rank, dtype)  # rank 0's are taken
        if gradients != dtype:
            for parameter in [*plain.parameters(), *ours.parameters()]:
                parameter.grad_dtype = gradients
        nodes = range(world)  # deltas go between nodes
        optimizer = ShardedOptimizer(optim_class, ours.named_parameters(), nodes=nodes, **options)
        for step in range(STEPS):
            for each, stepper in ((plain, reference), (ours, optimizer)):
                stepper.zero_grad()
                backward(each, rank, step)
                stepper.step()
            assert digests(ours) == {digest(plain)}, (dtype, step)
        sent = optimizer.stats()
        assert (sent.steps, sent.plain_bytes) == (STEPS, 0)
        for way in (sent.reduce_scatter, sent.all_gather):
            assert way.payload_bytes < way.original_bytes or world == 1
        for group in optimizer.param_groups:
            group["lr"] = 0.0
        optimizer.step()
        unchanged = optimizer.stats().all_gather.payload_bytes - sent.all_gather.payload_bytes
        assert unchanged <= sent.all_gather.original_bytes / STEPS / 100


@pytest.mark.parametrize("world", [1, 2, pytest.param(3, marks=pytest.mark.slow)])
def test_steps_have_the_bits_of_the_plain_optimizer(world: int) -> None:
    successes(run_ranks(check_equal, world))


def check_ways(rank: int, world: int) -> None:
    """Groups, a scheduler, accumulation, a closure, several buckets, a parameter set by hand."""
    plain, ours = model(5, torch.bfloat16), model(5, torch.bfloat16)
    reference = Reference(torch.optim.AdamW, plain, **ADAMW)
    reference.optimizer = torch.optim.AdamW(groups_of(reference.masters), **ADAMW)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_owned, "_BUCKET_BYTES", 5000)
        optimizer = ShardedOptimizer(torch.optim.AdamW, groups_of(ours.parameters()), **ADAMW)
    assert len(optimizer._reducer._buckets) > 3
    schedulers = [
        torch.optim.lr_scheduler.StepLR(each, 2, 0.3) for each in (reference.optimizer, optimizer)
    ]

    def closure() -> float:
        optimizer.zero_grad()
        for part in (0, 1):
            backward(ours, rank, 2 * step + part)
        return 2.5

    for step in range(STEPS):
        reference.zero_grad()
        for part in (0, 1):
            backward(plain, rank, 2 * step + part)
        reference.step()
        assert optimizer.step(closure) == 2.5
        for scheduler in schedulers:
            scheduler.step()
        assert digests(ours) == {digest(plain)}, step
        if step == 2:
            with torch.no_grad():
                for weight in (ours.first.weight, plain.first.weight, reference.masters[3]):
                    weight[:5] = 0.25
    assert optimizer.param_groups[1]["lr"] == pytest.approx(0.05 * 0.3**3)


def groups_of(parameters: Any) -> list[dict[str, Any]]:
    listed = list(parameters)
    return [{"params": listed[:3]}, {"params": listed[3:], "lr": 0.05}]


def check_norm(rank: int, world: int) -> None:
    """The mean gradient of all parameters is scaled, not each rank's own."""
    plain, ours = model(), model()
    reference = Reference(torch.optim.SGD, plain, lr=1.0)
    optimizer = ShardedOptimizer(
        torch.optim.SGD, ours.parameters(), spec="none", lr=1.0, max_norm=0.01
    )
    for each in (plain, ours):
        backward(each, rank, 1)
    before = [p.detach().clone() for p in plain.parameters()]
    reference.step()
    optimizer.step()
    assert optimizer.stats().plain_bytes > optimizer.stats().sent_bytes == 0
    steps = [a - b for a, b in zip(before, reference.masters, strict=True)]
    norm = torch.cat([step.flatten() for step in steps]).norm().item()
    assert optimizer.gradient_norm == pytest.approx(norm, rel=1e-4)
    assert norm > 0.02
    for old, step, found in zip(before, steps, ours.parameters(), strict=True):
        torch.testing.assert_close(found.detach(), old - step * (0.01 / norm))


@pytest.mark.slow
@pytest.mark.parametrize("check", [check_ways, check_norm], ids=lambda check: check.__name__)
def test_other_ways_to_step(check: Any) -> None:
    successes(run_ranks(check, 3))


def saved(value: Any) -> bytes:
    file = io.BytesIO()
    torch.save(value, file)
    return file.getvalue()


def loaded(data: bytes) -> Any:
    return torch.load(io.BytesIO(data), weights_only=True)


def bits(value: Any) -> Any:
    """What can be compared, of a state."""
    if isinstance(value, dict):
        return {key: bits(part) for key, part in value.items()}
    if isinstance(value, torch.Tensor):
        return value.shape, value.stride(), value.contiguous().view(-1).view(torch.uint8).tolist()
    return value


def begin(rank: int, world: int, dtype: Any) -> Any:
    """Three steps; the model, the whole state, this rank's part."""
    ours = model(5, dtype)
    optimizer = ShardedOptimizer(torch.optim.AdamW, ours.parameters(), **ADAMW)
    for step in range(3):
        optimizer.zero_grad()
        backward(ours, rank, step)
        optimizer.step()
    parts = [optimizer.state_dict(), optimizer.sharded_state_dict()]
    again = ShardedOptimizer(torch.optim.AdamW, ours.parameters(), lr=7.0)
    again.load_state_dict(loaded(saved(parts[1])))
    assert bits(again.state_dict()) == bits(parts[0])
    return [saved(value) for value in (ours.state_dict(), *parts)]


def go_on(rank: int, world: int, dtype: Any, weights: bytes, whole: bytes, merged: bytes) -> None:
    """From either state, and from the plain optimizer's own, as the plain optimizer does."""
    models = [model(6, dtype) for _ in range(4)]
    for each in models:
        each.load_state_dict(loaded(weights))
    plain, *others = models
    reference = Reference(torch.optim.AdamW, plain, lr=7.0)
    reference.optimizer.load_state_dict(loaded(whole))
    for i, master in loaded(whole)["masters"].items():
        reference.masters[i].copy_(master)
    optimizers = [ShardedOptimizer(torch.optim.AdamW, o.parameters(), lr=7.0) for o in others]
    plain_state = {
        **reference.optimizer.state_dict(),
        "masters": {i: m for i, m in enumerate(reference.masters) if dtype != torch.float32},
    }
    for optimizer, state in zip(
        optimizers, (loaded(whole), loaded(merged), loaded(saved(plain_state))), strict=True
    ):
        optimizer.load_state_dict(state)
    for step in range(3, 5):
        for each, stepper in zip(models, (reference, *optimizers), strict=True):
            stepper.zero_grad()
            backward(each, rank, step)
            stepper.step()
        assert {digest(each) for each in models} == digests(plain)
        assert len(digests(plain)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_a_state_is_taken_over_by_other_ranks_and_by_the_plain_optimizer(dtype: Any) -> None:
    ranks = successes(run_ranks(begin, 2, dtype))
    weights, whole, _ = ranks[0]
    assert bits(loaded(ranks[1][1])) == bits(loaded(whole))
    parts = [loaded(part) for _, _, part in ranks]
    merged = merge_optimizer_states(parts[::-1])
    assert bits(merged) == bits(loaded(whole))
    successes(run_ranks(go_on, 3, dtype, weights, whole, saved(merged)))
    with pytest.raises(gradwire.ArgumentError, match="ranks 0 to 1 are needed, each once: got 1"):
        merge_optimizer_states(parts[1:])
    with pytest.raises(gradwire.ArgumentError, match="differ in 'steps'"):
        merge_optimizer_states([parts[0], {**parts[1], "steps": 2}])


def refusal(call: Any) -> str:
    with pytest.raises(gradwire.ArgumentError) as caught:
        call()
    return str(caught.value)


def check_misuse(rank: int, world: int) -> None:
    ours = model()
    parameters = list(ours.parameters())

    def make(optim_class: Any = torch.optim.SGD, params: Any = parameters, **options: Any) -> Any:
        return ShardedOptimizer(optim_class, params, **{"lr": 0.1, **options})

    for optim_class in filter(None, map(vars(torch.optim).get, ["Adafactor", "LBFGS", "Muon"])):
        assert "must be elementwise" in refusal(lambda c=optim_class: make(c))
    assert "takes lossless" in refusal(lambda: make(spec="bf16"))
    assert "learning rate: -1" in refusal(lambda: make(lr=-1.0 if rank else 0.1))
    assert "empty parameter list" in refusal(lambda: make(params=[]))
    assert "no values yet" in refusal(lambda: make(params=[torch.zeros(4, device="meta")]))
    assert "max_norm" in refusal(lambda: make(max_norm=-1.0))
    assert "holes" in refusal(lambda: make(params=[torch.zeros(4, 6)[:, :3]]))
    assert "parameter 1" in refusal(lambda: make(params=parameters[: 1 + rank]))

    optimizer = make()
    backward(ours, rank, 1)
    before = digest(ours)
    optimizer.param_groups[0]["lr"] = 0.1 + rank
    assert "rank 1 has lr=1.1" in refusal(optimizer.step)
    optimizer.param_groups[0]["lr"] = 0.1
    assert "rank 0 has state_dict()" in refusal(optimizer.step if rank else optimizer.state_dict)
    other = make(params=parameters[:3])
    assert "parameter group" in refusal(lambda: other.load_state_dict(optimizer.state_dict()))
    part = {**optimizer.sharded_state_dict(), "rank": 5}
    assert "merge_optimizer_states" in refusal(lambda: optimizer.load_state_dict(part))
    assert digest(ours) == before
    optimizer.step()  # none of it has ended the training
    assert len(digests(ours) | {before}) == 2


def test_misuse_is_refused_on_every_rank_and_training_goes_on() -> None:
    successes(run_ranks(check_misuse, 2))
