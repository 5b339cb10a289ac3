"""dgc and topk on the device give the host's bits. `make test-gpu` runs this on a real GPU."""

import contextlib
import copy
import random
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from cuda_ranks import ON_REAL_GPU, bits, join, run
from gradwire import _core
from gradwire.torch import Rule, attach, merge_states
from gradwire.torch._lossy import local_group
from gradwire.torch._session.checkpoint import stand_in_state
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.nn.parallel import DistributedDataParallel

from testbed.cuda import controls

STEPS, WORDS = 9, 300
LAYOUTS = {"2x1": (2, 1), "3x2": (6, 2), "1x3": (3, 3)}
SPECS = [
    "dgc(exact=true,warmup=4,min_count=16)",
    "dgc(exact=true,keep=0.01,warmup=2,clip=0.05,defaults=plain)",
    "topk",
    "dgc(exact=true,keep=0.02,warmup=0,min_count=0,values=int8,decay=0.9)",
]
RULES = [Rule("layers.1.weight", spec="lossless"), Rule("rare.*", spec="topk(values=bf16)")]


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(WORDS, 32)
        self.layers = nn.ModuleList([nn.Linear(32, 131), nn.Linear(131, 32), nn.Linear(32, 3)])
        self.rare = nn.Linear(32, 32)

    def forward(self, tokens, uses_rare=True):
        x = self.embedding(tokens)
        x = self.rare(x) if uses_rare else x
        for layer in self.layers:
            x = layer(x.relu())
        return x.float().square().mean()


def tokens(step, device, part=0):
    data = torch.Generator().manual_seed(1000 * step + 10 * dist.get_rank() + part)
    return torch.randint(WORDS, (12,), generator=data).to(device)


def optimizer_of(model, is_adam, nesterov=False):
    if is_adam:  # In f16, the default epsilon would be zero.
        return torch.optim.AdamW(model.parameters(), 0.003, eps=1e-3)
    return torch.optim.SGD(model.parameters(), 0.02, momentum=0.9, nesterov=nesterov)


def ddp_loop(seed, device, place):
    """Every rank draws the same loop, with spikes, skipped batches and micro-batches."""
    draw, rank = random.Random(seed), dist.get_rank()
    torch.manual_seed(seed)
    dtype = (torch.float32, torch.bfloat16, torch.float16)[seed % 3]
    has_unused, joins, clips = draw.random() < 0.4, seed % 5 == 4, draw.random() < 0.6
    model = DistributedDataParallel(
        Net().to(device, dtype),
        bucket_cap_mb=draw.choice([0.015, 25]),
        find_unused_parameters=has_unused,
        gradient_as_bucket_view=draw.random() < 0.5,
    )
    optimizer = optimizer_of(model, seed // 3 % 2, nesterov=draw.random() < 0.3)
    rules = RULES if draw.random() < 0.3 else None
    state = attach(model, SPECS[seed % 4], rules, optimizer=optimizer, state=place)
    scale = 2.0**8 if dtype == torch.float16 or draw.random() < 0.3 else None
    state.set_loss_scale(scale)
    events = [draw.choice(["", "", "spike", "skip", "micro", "overflow"]) for _ in range(STEPS)]
    gradients = []
    with model.join(draw.random() < 0.5) if joins else contextlib.nullcontext():
        for step, event in enumerate(events[: STEPS - 3 * (joins and rank == 1)]):
            optimizer.zero_grad(set_to_none=step % 2 == 0)
            gain = {"spike": 30, "skip": 30, "overflow": torch.inf if scale else 1}.get(event, 1)
            for part in range(2 if event == "micro" and not joins else 1):
                loss = model(tokens(step, device, part), not has_unused or (step + rank) % 4 == 0)
                (loss * (scale or 1) * (gain if rank == 0 else 1)).backward()
            known = [p.grad for p in model.parameters() if p.grad is not None]
            is_finite = all(grad.isfinite().all() for grad in known)
            assert is_finite or event in ("overflow", "spike", "skip")
            gradients += [grad.clone() for grad in known] if is_finite else []
            if event == "skip" or not is_finite:
                continue
            for grad in known:
                grad.div_(scale or 1)
            if clips:
                nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
    state.close()
    return bits([*gradients, *model.parameters()]), state.stats()


def scaler_loop(seed, device, place):
    torch.manual_seed(seed)
    model = DistributedDataParallel(Net().to(device), bucket_cap_mb=0.015)
    state, optimizer = attach(model, SPECS[seed % 4], state=place), optimizer_of(model, seed % 2)
    scaler, scales = torch.amp.GradScaler(init_scale=2.0**23, backoff_factor=0.1), set()
    for step in range(STEPS):
        optimizer.zero_grad()
        with torch.autocast("cuda", torch.float16):
            loss = model(tokens(step, device))
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        scales.add(scaler.get_scale())
    state.close()
    assert 1 < len(scales) < STEPS - 3
    return bits(model.parameters()), state.stats()


def hybrid_loop(seed, device, place, shape):
    torch.manual_seed(seed)
    mesh = dist.init_device_mesh("cuda", shape, mesh_dim_names=("replicate", "shard"))
    model = Net().to(device)
    policy = MixedPrecisionPolicy(*[(None, None), (torch.bfloat16, torch.bfloat16)][seed % 2])
    for module in (model.embedding, *model.layers, model):
        fully_shard(module, mesh=mesh, mp_policy=policy)
    state, optimizer = attach(model, SPECS[seed % 4], state=place), optimizer_of(model, seed % 2)
    for step in range(STEPS - 2):
        optimizer.zero_grad()
        for part in range(1 + (step == 2)):
            gain = 30 if step in (3, 5) and dist.get_rank() == 0 else 1
            (model(tokens(step, device, part)) * gain).backward()
        if step != 5:
            nn.utils.clip_grad_norm_(model.parameters(), 0.1)
            optimizer.step()
    state.close()
    return bits(model.parameters()), state.stats()


def compare_routes(rank, world, per_host, loop, seeds, *arguments):
    """Returns the repeats. Under odd seeds, the reserve is too small for most spikes."""
    device, repeats = join(per_host), 0
    torch.use_deterministic_algorithms(True, warn_only=True)
    for seed in seeds:
        if not ON_REAL_GPU:
            controls.set_delays(0.0005, (seed, rank))
        with mock.patch.object(_core, "RESERVE_BYTES", 1000 if seed % 2 else 2**20):
            found, stats = globals()[loop](seed, device, None, *arguments)
        assert (stats.route, stats.why_not_device) == ("device", "")
        repeats += stats.repeats
        if not ON_REAL_GPU:
            controls.set_delays(0)
        expected, stats = globals()[loop](seed, device, "host", *arguments)
        assert stats.route == "host"
        differing = [k for k, (a, b) in enumerate(zip(found, expected, strict=True)) if a != b]
        assert not differing, f"seed {seed}"
    return repeats


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.exhaustive(except_for=["2x1"])
def test_random_ddp_loops_have_the_hosts_gradients_and_weights(layout):
    world, per_host = LAYOUTS[layout]
    assert any(run(compare_routes, world, per_host, "ddp_loop", range(6 if world > 2 else 12)))


@pytest.mark.exhaustive
@pytest.mark.parametrize("layout", LAYOUTS)
def test_ddp_loops_of_further_seeds(layout):
    world, per_host = LAYOUTS[layout]
    assert any(run(compare_routes, world, per_host, "ddp_loop", range(12, 42)))


@pytest.mark.parametrize(("world", "per_host"), [(2, 1), (4, 2)])
@pytest.mark.exhaustive(except_for=["2-1"])
def test_a_grad_scaler_skips_the_same_steps(world, per_host):
    run(compare_routes, world, per_host, "scaler_loop", range(2))


@pytest.mark.parametrize(("per_host", "shape"), [(2, (2, 2)), (2, (3, 2)), (2, (4, 1))], ids=str)
@pytest.mark.exhaustive(except_for=["2-(2, 2)"])
def test_hybrid_sharded_loops_have_the_hosts_weights(per_host, shape):
    world = shape[0] * shape[1]
    assert any(run(compare_routes, world, per_host, "hybrid_loop", range(2), shape))


def train(device, spec, place, steps, saved=None, dtype=torch.float32):
    """Returns the checkpoint after these steps, and the route."""
    torch.manual_seed(0)
    model = DistributedDataParallel(Net().to(device, dtype), bucket_cap_mb=0.015)
    optimizer = optimizer_of(model, False)
    state = attach(model, spec, optimizer=optimizer, state=place)
    parts = model, optimizer, state
    for part, own in zip(parts, copy.deepcopy(saved) or (), strict=False):
        part.load_state_dict(own)
    for step in steps:
        optimizer.zero_grad()
        model(tokens(step, device)).backward()
        optimizer.step()
    saved = copy.deepcopy([part.state_dict() for part in parts])
    route = state.stats().route
    state.close()
    return saved, route


def resume_on_both_routes(rank, world, per_host):
    device = join(per_host)
    # The exact tensors' share differs between DDP's first bucket and its later ones.
    exempting = "dgc(exact=true,warmup=4,dense_below=4200)"
    for spec, dtype in [(SPECS[1], torch.float32), (exempting, torch.bfloat16)]:
        whole, _ = train(device, spec, "device", range(6), dtype=dtype)
        for before, after in [("device", "device"), ("device", "host"), ("host", "device")]:
            saved, _ = train(device, spec, before, range(3), dtype=dtype)
            resumed, route = train(device, spec, after, range(3, 6), saved, dtype)
            assert route == after
            assert bits(resumed[0].values()) == bits(whole[0].values()), (spec, before, after)
            assert torch.equal(resumed[2]["lossy"], whole[2]["lossy"])


@pytest.mark.parametrize(("world", "per_host"), [(3, 1), (4, 2)])
def test_a_run_resumes_bit_for_bit_on_either_route(world, per_host):
    run(resume_on_both_routes, world, per_host)


def save_on(rank, world, place):
    saved, _ = train(join(1), SPECS[0], place, range(3))
    return [{k: v.cpu() for k, v in saved[0].items()}, saved[2]]


def resume_with_other_ranks(rank, world, weights, states):
    device, found = join(1), []
    empty = optimizer_of(Net(), False).state_dict()
    for place in ("device", "host"):
        saved = weights, empty, merge_states(states, rank, world)
        found.append(bits(train(device, SPECS[0], place, range(3, 5), saved)[0][0].values()))
    return found[0] == found[1]


def test_a_checkpoint_moves_to_another_number_of_ranks():
    saved = run(save_on, 3, "device")
    assert all(run(resume_with_other_ranks, 2, saved[0][0], [state for _, state in saved]))


def resume_slices(rank, world):
    """Values in f32 have no scales, so slices send what the whole tensor would."""
    device = join(2)
    with mock.patch.object(local_group, "_LEAST_SLICED", 1000):
        saved, _ = train(device, "topk(keep=0.002,min_count=0)", "host", range(3))
        assert '"slices"' in saved[2]["loop"]
        on_host, _ = train(device, "topk(keep=0.002,min_count=0)", "host", range(3, 6), saved)
        resumed, route = train(device, "topk(keep=0.002,min_count=0)", None, range(3, 6), saved)
    return route, bits(resumed[0].values()) == bits(on_host[0].values())


def test_the_device_joins_the_slices_of_the_hosts_checkpoint():
    assert run(resume_slices, 4) == [("device", True)] * 4


def resume_slices_without_all_states(rank, world, loaded):
    """Both routes keep the residuals that have been loaded."""
    device, spec = join(2), "topk(keep=0.002,min_count=0)"
    with mock.patch.object(local_group, "_LEAST_SLICED", 1000):
        saved, _ = train(device, spec, "host", range(3))
        states = [None] * world
        dist.all_gather_object(states, saved[2])
        if loaded == "of rank 0":
            saved[2] = states[0]
        elif rank == 3:
            saved[2] = stand_in_state(dict(enumerate(states[:3])))
        on_host, _ = train(device, spec, "host", range(3, 6), saved)
        resumed, route = train(device, spec, None, range(3, 6), saved)
    return route, bits(resumed[0].values()) == bits(on_host[0].values())


@pytest.mark.parametrize("loaded", ["of rank 0", "all but one"])
def test_slices_are_joined_although_some_ranks_lack_their_states(loaded):
    assert run(resume_slices_without_all_states, 4, loaded) == [("device", True)] * 4
