"""Every option of DDP and replicate gives plain PyTorch's bits on 3 ranks or is refused by name."""

import contextlib
import copy
import inspect
import io

import gradwire
import pytest
import torch
import torch.distributed as dist
from gradwire.torch import attach, hook
from ranks import run_ranks, successes
from torch import nn
from torch.distributed._composable import replicate
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel

KNOWN = set(inspect.signature(DistributedDataParallel).parameters)
VIEW, UNUSED = {"gradient_as_bucket_view": True}, {"find_unused_parameters": True}
SKIP = {**UNUSED, "skip_all_reduce_unused_params": True}
LAZY = {"lazy_bucket_allocation": True}
ACTIVE = {"divide_by_initial_world_size": False}
# Options of DDP, and of the training loop.
CASES = [
    ({}, {}),
    ({}, {"dtype": torch.complex64}),
    ({}, {"join": {}}),
    ({}, {"join": ACTIVE}),
    ({"init_sync": False, "dim": 1}, {}),
    ({"broadcast_buffers": False}, {}),
    ({"forward_sync_buffers": False}, {}),
    ({"bucket_cap_mb_list": [0.001, 0.004]}, {}),
    ({"static_graph": True}, {"used": lambda rank, step: [0, 2]}),
    ({"static_graph": True, **VIEW}, {"set_to_none": False}),
    ({"batched_grad_copy": True}, {}),
    ({"batched_grad_copy": True, **VIEW}, {"set_to_none": False}),
    (LAZY, {"accumulate": True}),
    (LAZY | VIEW, {}),
    (LAZY | VIEW, {"accumulate": True}),
    (LAZY | VIEW, {"set_to_none": False}),
    (LAZY | VIEW | UNUSED, {"used": lambda rank, step: [(rank + step) % 4, step % 4]}),
    (VIEW, {}),
    (VIEW, {"accumulate": True}),
    (VIEW, {"set_to_none": False}),
    (VIEW, {"set_to_none": False, "join": ACTIVE}),
    (VIEW | UNUSED, {"set_to_none": False, "used": lambda rank, step: [(rank + step) % 4]}),
    (UNUSED, {"accumulate": True, "used": lambda rank, step: [(rank + step) % 4]}),
    (SKIP, {"used": lambda rank, step: [step % 4]}),
]
STEPS = 4


class Experts(nn.Module):
    def __init__(self, dtype=torch.float32):
        super().__init__()
        torch.manual_seed(3)
        self.layers = nn.ModuleList(nn.Linear(20, 20, dtype=dtype) for _ in range(4))
        self.register_buffer("offset", torch.ones(20))

    def forward(self, x, used=range(4)):
        return sum(self.layers[k](x + self.offset).abs().pow(2).mean() for k in used)


def train(model, rank, *, dtype=torch.float32, used=lambda *_: range(4), join=None, **loop):
    found = []
    generator = torch.Generator().manual_seed(rank)
    with contextlib.nullcontext() if join is None else model.join(**join):
        for step in range(STEPS + (0 if join is None else rank)):
            x = torch.randn(2, 5, 20, generator=generator).to(dtype)
            model.zero_grad(loop.get("set_to_none", True))
            if loop.get("accumulate"):
                with model.no_sync():
                    model(x[0], used(rank, step + 1)).backward()
            model(x[1], used(rank, step)).backward()
            found += [p.grad.numpy().tobytes() for p in model.parameters() if p.grad is not None]
    return found


def assert_same_training(make, rank, label, **loop):
    expected = train(make(), rank, **loop)
    for spec in ("lossless", "none"):
        model = make()
        state = attach(model, spec)
        assert train(model, rank, **loop) == expected, (label, spec)
        assert state.stats().steps >= STEPS, (label, spec)
        state.close()


def check_options(rank, world):
    for options, loop in CASES:
        dtype = loop.get("dtype", torch.float32)
        if options.keys() <= KNOWN:

            def make(options=options, dtype=dtype):
                return DistributedDataParallel(Experts(dtype), bucket_cap_mb=0.002, **options)

            assert_same_training(make, rank, (options, loop), **loop)


@pytest.mark.slow
def test_options_and_loops_give_plain_bits():
    successes(run_ranks(check_options, 3))


def test_no_option_of_ddp_is_left_out():
    elsewhere = {"process_group", "device_mesh", "mixed_precision", "bucket_cap_mb"}
    elsewhere |= {"delay_all_reduce_named_params", "param_to_hook_all_reduce"}
    not_about_gradients = {"module", "device_ids", "output_device", "check_reduction"}
    assert KNOWN - elsewhere - not_about_gradients <= {k for case, _ in CASES for k in case}


def check_groups(rank, world):
    pair = dist.new_group([0, 2])  # from here on, ranks belong to different numbers of groups
    mesh = init_device_mesh("cpu", (world,))
    cases = [{}, {"device_mesh": mesh}, VIEW]
    if "sort_ranks" in inspect.signature(dist.new_group).parameters:
        cases.append({"process_group": dist.new_group([2, 1, 0], sort_ranks=False)})
    if rank == 1:
        with pytest.raises(gradwire.ArgumentError, match="rank 1 is not a member"):
            hook("lossless", group=pair)
    else:
        cases.insert(0, {"process_group": pair})
    for options in cases:
        for wrap in (DistributedDataParallel, replicate):
            assert_same_training(
                lambda w=wrap, o=options: w(Experts(), **o), rank, options, set_to_none=False
            )

    def started():
        module = Experts()
        model = replicate(module, ignored_modules=[module.layers[1]])
        with torch.no_grad():
            model(torch.ones(20))
        return model

    assert_same_training(started, rank, "replicate after an evaluation")
    dist.barrier(dist.new_group([0, 1, 2]))  # the user's later groups still find each other


@pytest.mark.slow
def test_groups_meshes_and_replicate_give_plain_bits():
    successes(run_ranks(check_groups, 3))


def check_divisor(rank, world):
    for spec, options in [
        ("lossless", {"order": "rank"}),
        ("bf16", {}),
        ("topk(keep=1)", {}),
    ]:
        model = DistributedDataParallel(nn.Linear(4, 2, bias=False))
        attach(model, spec, **options)
        with model.join(**ACTIVE):
            for _ in range(2 + 2 * rank):
                model.zero_grad()
                model(torch.ones(1, 4)).sum().backward()
                assert model.module.weight.grad.eq(1).all(), spec
    # The fault that this looks for depends on the order of two threads.
    for _ in range(30 * (SKIP.keys() <= KNOWN)):
        plain, model = (
            DistributedDataParallel(Experts(), bucket_cap_mb=0.002, **SKIP) for _ in "ab"
        )
        with contextlib.closing(attach(model, "topk(keep=1)")):
            assert train(model, rank, **CASES[-1][1]) == train(plain, rank, **CASES[-1][1])


@pytest.mark.slow
def test_other_specs_follow_join_and_skipped_buckets():
    successes(run_ranks(check_divisor, 2))


def delaying(count):
    module = Experts()
    named = list(module.named_parameters())[:count]
    module.frozen = nn.Parameter(torch.ones(1), requires_grad=False)
    return DistributedDataParallel(
        module, delay_all_reduce_named_params=named, param_to_hook_all_reduce=named[0][1]
    )


def check_refusals(rank, world):
    hooked, mixed = DistributedDataParallel(Experts()), DistributedDataParallel(Experts())
    hooked.register_comm_hook(None, allreduce_hook)
    mixed.mixed_precision = object()  # the real option needs a GPU
    models = {
        "communication hook already": hooked,
        "mixed_precision": mixed,
        "delay_all_reduce_named_params": delaying(None),
    }
    if SKIP.keys() <= KNOWN:
        models["static_graph"] = DistributedDataParallel(Experts(), static_graph=True, **SKIP)
        with torch._dynamo.config.patch(optimize_ddp="python_reducer"):
            models["python_reducer"] = DistributedDataParallel(Experts())
    for words, model in models.items():
        with pytest.raises(gradwire.ArgumentError, match=words):
            attach(model, "lossless")
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("GRADWIRE_DISABLE", "1")
            attach(model, "lossless")
    plain, model = delaying(1), delaying(1)
    attach(model, "lossless")
    # DDP does not wait for the all-reduce of the delayed parameter, which is the first of 8.
    assert train(model, rank)[-7:] == train(plain, rank)[-7:]
    dist.barrier()


@pytest.mark.slow
def test_unsupported_options_are_refused_by_name_unless_disabled():
    successes(run_ranks(check_refusals, 3))


def check_copies(rank, world):
    def gradient(model):
        model.zero_grad()
        model(torch.full((8,), rank + 0.1)).sum().backward()
        return model.module.weight.grad.clone()

    attached, hooked = (DistributedDataParallel(nn.Linear(8, 8), **VIEW) for _ in "ab")
    attach(attached, "topk(keep=1)")
    state, ddp_hook = hook("lossless", model=hooked)
    hooked.register_comm_hook(state, ddp_hook)
    for model in (attached, hooked):
        expected = gradient(model)
        torch.optim.swa_utils.AveragedModel(model).update_parameters(model)
        torch.save(model, file := io.BytesIO())
        assert model is hooked or b"gradwire" not in file.getvalue()
        loaded = torch.load(io.BytesIO(file.getvalue()), weights_only=False)
        attach(loaded, "lossless")
        for other in (loaded, copy.deepcopy(model), model):
            assert torch.equal(gradient(other), expected)
    assert copy.deepcopy(state) == state.state_dict()


def test_a_model_can_be_copied_averaged_and_saved():
    successes(run_ranks(check_copies, 2))
