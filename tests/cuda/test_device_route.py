"""The route through the kernels gives the host's bits. `make test-gpu` runs this on a real GPU."""

import contextlib
import random
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from cuda_ranks import ON_REAL_GPU, bits, join, run
from gradwire.torch import attach
from gradwire.torch._session.routes.device.lane import Lane
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel

from testbed.cuda import controls

#: This option asks for the host's exchange, and changes none of its results.
ON_HOST = {"piece_elements": 2**18}
STEPS, DENSE_FROM, WORDS = 6, 4, 700
LAYOUTS = {"2x1": (2, 1), "3x1": (3, 1), "2x2": (4, 2), "3x2": (6, 2)}


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(WORDS, 48)
        self.layers = nn.ModuleList([nn.Linear(48, 131), nn.Linear(131, 48), nn.Linear(48, 3)])
        self.rare = nn.Linear(48, 48)

    def forward(self, tokens, uses_rare=True):
        x = self.embedding(tokens)
        x = self.rare(x) if uses_rare else x
        for layer in self.layers:
            x = layer(x.relu() * (torch.arange(x.size(1), device=x.device) < len(tokens)))
        return x.float().square().mean()


def tokens_of(step, data, device):
    """With many tokens, the gradients turn from sparse to dense."""
    count = 3 * WORDS if step >= DENSE_FROM else 5
    return torch.randint(WORDS, (count,), generator=data).to(device)


def delay(seed):
    if not ON_REAL_GPU:
        controls.set_delays(0 if seed is None else 0.002, (seed, dist.get_rank()))


def ddp_loop(seed, device, options):
    draw, rank = random.Random(seed), dist.get_rank()
    data = torch.Generator().manual_seed(100 * seed + rank)
    torch.manual_seed(seed)
    precision = ("f32", "bf16", "autocast", "f16")[seed % 4]
    dtype = {"bf16": torch.bfloat16, "f16": torch.float16}.get(precision, torch.float32)
    has_unused, joins = draw.random() < 0.5, seed % 3 == 1
    model = DistributedDataParallel(
        Net().to(device, dtype),
        bucket_cap_mb=draw.choice([0.02, 25]),
        find_unused_parameters=has_unused,
        gradient_as_bucket_view=draw.random() < 0.5,
    )
    state = attach(model, draw.choice(["lossless", "hhuff"]), **options)
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    # Its first steps overflow.
    scaler = torch.amp.GradScaler(
        init_scale=2.0**21, backoff_factor=0.1, enabled=precision == "autocast" and not joins
    )
    joining = model.join(divide_by_initial_world_size=draw.random() < 0.5) if joins else None
    gradients = []
    with joining or contextlib.nullcontext():
        for step in range(STEPS - (2 if joins and rank == 1 else 0)):
            optimizer.zero_grad(set_to_none=draw.random() < 0.5)
            for is_last in [False] * (not joins and draw.random() < 0.3) + [True]:
                uses_rare = not has_unused or bool(torch.rand((), generator=data) < 0.5)
                with contextlib.nullcontext() if is_last else model.no_sync():
                    with torch.autocast("cuda", torch.float16, precision == "autocast"):
                        loss = model(tokens_of(step, data, device), uses_rare)
                    scaler.scale(loss).backward()
            known = [p.grad for p in model.parameters() if p.grad is not None]
            gradients += [grad.nan_to_num(0.5, 1.5, 2.5) for grad in known]
            scaler.step(optimizer)
            scaler.update()
    state.close()
    return bits([*gradients, *model.parameters()]), state.stats()


def sharded_loop(seed, device, options, shape, reader=None):
    draw, rank = random.Random(seed), dist.get_rank()
    data = torch.Generator().manual_seed(100 * seed + rank)
    torch.manual_seed(seed)
    names = ("replicate", "shard")[-len(shape) :]
    mesh = dist.init_device_mesh("cuda", shape, mesh_dim_names=names)
    types = [(None, None), (torch.bfloat16, torch.float32), (torch.bfloat16, torch.bfloat16)]
    model, policy = Net().to(device), MixedPrecisionPolicy(*types[seed % 3])
    for module in (model.embedding, *model.layers, model):
        fully_shard(module, mesh=mesh, mp_policy=policy, reshard_after_forward=draw.random() < 0.7)
    state, gradients = attach(model, "lossless", **options), []
    if rank == reader:
        last = model.layers[1].weight
        model.layers[0].register_forward_pre_hook(
            lambda _, x: x[0].register_hook(lambda _: gradients.append(last.grad.clone())) and None
        )
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    for step in range(STEPS):
        optimizer.zero_grad()
        for is_last in [False] * (reader is None and draw.random() < 0.3) + [True]:
            model.set_requires_gradient_sync(is_last or draw.random() < 0.5)
            model(tokens_of(step, data, device)).backward()
        gradients += [p.grad.clone() for p in model.parameters()]
        optimizer.step()
    state.close()
    return bits([*gradients, *model.parameters()]), state.stats()


def compare_routes(rank, world, per_host, loop, seeds, *arguments):
    device, repeats = join(per_host), 0
    torch.use_deterministic_algorithms(True, warn_only=True)
    for seed in seeds:
        delay(seed)
        found, stats = globals()[loop](seed, device, {}, *arguments)
        assert (stats.route, stats.why_not_device) == ("device", "")
        assert 0 < stats.padding_bytes < stats.sent_bytes
        repeats += stats.repeats
        delay(None)
        expected, stats = globals()[loop](seed, device, ON_HOST, *arguments)
        assert (stats.route, stats.padding_bytes) == ("host", 0)
        assert found == expected, f"seed {seed}"
    return repeats


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.exhaustive(except_for=["3x1", "2x2"])
def test_random_ddp_loops_have_the_gradients_of_the_hosts_route(layout):
    world, per_host = LAYOUTS[layout]
    assert any(run(compare_routes, world, per_host, "ddp_loop", range(5)))


@pytest.mark.exhaustive
@pytest.mark.parametrize("layout", LAYOUTS)
def test_ddp_loops_of_further_seeds(layout):
    world, per_host = LAYOUTS[layout]
    assert any(run(compare_routes, world, per_host, "ddp_loop", range(5, 17)))


SHARDED = {
    "fsdp-2x1": (2, 1, (2,)),
    "fsdp-3x1": (3, 1, (3,)),
    "fsdp-2x2": (4, 2, (4,)),
    "hsdp-2x2": (4, 2, (2, 2)),
    "hsdp-3x2": (6, 2, (3, 2)),
    "hsdp-4x1": (4, 1, (2, 2)),
}


@pytest.mark.parametrize("layout", SHARDED)
@pytest.mark.exhaustive(except_for=["fsdp-3x1", "hsdp-2x2"])
def test_sharded_loops_have_the_gradients_of_the_hosts_route(layout):
    world, per_host, shape = SHARDED[layout]
    assert any(run(compare_routes, world, per_host, "sharded_loop", range(3), shape))


def read_on_rank_1(rank, world, per_host, shape):
    with mock.patch.object(Lane, "run_apart", autospec=True, side_effect=Lane.run_apart) as apart:
        compare_routes(rank, world, per_host, "sharded_loop", [1], shape, 1)
    return apart.call_count


@pytest.mark.parametrize("layout", SHARDED)
@pytest.mark.exhaustive(except_for=["fsdp-2x2", "hsdp-4x1"])
def test_one_rank_may_read_a_gradient_during_the_backward_pass(layout):
    world, per_host, shape = SHARDED[layout]
    assert run(read_on_rank_1, world, per_host, shape)[1] > 0  # It has met a repeat alone.


def blocking_loop(seed, device, options, where):
    """Rank 1 needs a repeat while the others wait for it in a collective of the script's."""
    data, seen = torch.Generator().manual_seed(dist.get_rank()), []
    torch.manual_seed(seed)
    model = Net().to(device)
    for module in (*model.layers, model):
        fully_shard(module)
    state, layer = attach(model, "lossless", timeout=60, **options), model.layers[1]

    def read_and_meet(read):
        if dist.get_rank() == 1:
            seen.append(read().cpu())
        dist.all_reduce(one := torch.ones(1, device=device))
        assert one.item() == dist.get_world_size()

    def read_gradient():
        return layer.weight.grad.to_local()

    def read_weight(handle):
        handle.wait()
        return layer.weight.detach()

    if where == "gradient":
        model.layers[0].register_forward_pre_hook(
            lambda _, x: x[0].register_hook(lambda _: read_and_meet(read_gradient)) and None
        )
    layer.weight.detach().mul_(where == "gradient")
    for step in (0, 1, DENSE_FROM):
        model.zero_grad()
        model(tokens_of(step, data, device)).backward()
    if where == "unshard":
        layer.weight.detach().to_local().copy_(torch.randn(layer.weight.to_local().shape))
        handle = layer.unshard(async_op=True)
        read_and_meet(lambda: read_weight(handle))
        seen.append(read_weight(handle).cpu())
    state.close()
    return bits(seen), state.stats()


def meet_while_rank_1_waits(rank, world, where):
    with mock.patch.object(Lane, "run_apart", autospec=True, side_effect=Lane.run_apart) as apart:
        compare_routes(rank, world, 1, "blocking_loop", [1], where)
    return apart.call_count


@pytest.mark.parametrize("where", ["gradient", "unshard"])
def test_a_repeat_does_not_need_a_peer_that_is_in_the_scripts_own_collective(where):
    assert all(run(meet_while_rank_1_waits, 2, where))


def close_after_a_prefetch(rank, world):
    device = join(1)
    torch.manual_seed(0)
    model = Net().to(device)
    expected = model.layers[1].weight.detach().clone()
    for module in (*model.layers, model):
        fully_shard(module)
    state = attach(model, "lossless")
    model(torch.arange(5, device=device)).backward()
    handle = model.layers[1].unshard(async_op=True)
    torch.cuda.synchronize()
    state.close()
    handle.wait()
    return torch.equal(model.layers[1].weight, expected)


def test_weights_that_have_arrived_outlast_close():
    assert all(run(close_after_a_prefetch, 2))
