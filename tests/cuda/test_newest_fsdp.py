"""What FSDP2 has gained since the release that `make test` installs."""

import unittest
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from cuda_ranks import bits, join, run
from gradwire.torch import attach
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import Shard

pytestmark = pytest.mark.skipif(torch.__version__ < "2.16", reason="needs PyTorch 2.16")
#: The second sends every value, but takes the route of error feedback.
SPECS = ["lossless(level=2)", "topk(keep=1,dense_below=0,defaults=plain)"]
SHAPES = {"first": (12, 7), "second": (8, 33), "third": (20, 5)}


class Model(nn.Module):
    """Its gradients are small integers, so their means are exact in any order and dtype."""

    def __init__(self):
        super().__init__()
        for name, shape in SHAPES.items():
            setattr(self, name, nn.Parameter(torch.zeros(shape, device="cuda")))

    def forward(self, seed, names=SHAPES):
        random = torch.Generator().manual_seed(4 * seed + dist.get_rank())
        values = {name: torch.randint(-8, 8, SHAPES[name], generator=random) for name in names}
        return sum((getattr(self, name) * x.cuda()).sum() for name, x in values.items())


def two_passes(model):
    for seed in range(2):
        model(seed).backward()


def the_default_reduction_in_f32(mesh):
    return fully_shard(Model(), mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16))


def uneven_columns(mesh):
    return fully_shard(Model(), mesh=mesh, shard_placement_fn=lambda _: Shard(1))


def gradients_of_two_dtypes(mesh):
    model = fully_shard(Model(), mesh=mesh)
    model.second.grad_dtype = torch.bfloat16  # FSDP2 then reduces it last.
    return model


def a_parameter_that_only_the_first_pass_uses(model):
    model.set_requires_all_reduce(False)
    model(0).backward()
    model.set_requires_all_reduce(True)
    model(1, ["first", "third"]).backward()


def manual_finalization(model):
    model.set_manual_backward_finalization(True)
    model.set_requires_gradient_sync(False)
    two_passes(model)
    model.set_requires_gradient_sync(True)
    model.finalize_backward(async_op=True).wait()


def gradients(model, passes=two_passes):
    found = []
    for _ in range(2):
        model.zero_grad()
        passes(model)
        found += bits(p.grad.float() + 0.0 for p in model.parameters())
    return found


def meshes():
    names = ("replicate", "shard")
    return dist.init_device_mesh("cuda", (4,)), dist.init_device_mesh(
        "cuda", (2, 2), mesh_dim_names=names
    )


def differences(rank, world, spec):
    join()
    plain, hybrid = meshes()
    models = [the_default_reduction_in_f32, uneven_columns, gradients_of_two_dtypes]
    cases = [(make, mesh, two_passes) for make in models for mesh in (plain, hybrid)]
    cases += [(models[0], mesh, manual_finalization) for mesh in (plain, hybrid)]
    cases += [(models[0], hybrid, a_parameter_that_only_the_first_pass_uses)]
    wrong = []
    for make, mesh, passes in cases:
        expected = gradients(make(mesh), passes)
        state = attach(model := make(mesh), spec)
        if gradients(model, passes) != expected or not state.stats().sent_bytes:
            wrong.append((make.__name__, mesh.ndim, passes.__name__))
        state.close()
    return wrong


@pytest.mark.parametrize("spec", SPECS)
@pytest.mark.exhaustive(except_for=["lossless(level=2)"])
def test_new_options_keep_pytorchs_gradients(spec):
    assert run(differences, 4, spec) == [[]] * 4


class DoubledMean:
    def __call__(self, tensor, group, op, async_op=False):
        dist.all_reduce(tensor, op, group)
        tensor.mul_(2)


def custom_all_reduce(rank, world):
    join()
    mesh = meshes()[1]
    plain, ours = (fully_shard(Model(), mesh=mesh) for _ in range(2))
    attach(ours, SPECS[0])
    with unittest.TestCase().assertLogs("gradwire.torch") as logs:
        for model in (plain, ours):
            model.set_custom_all_reduce(DoubledMean())
    assert "DoubledMean stays in use" in logs.output[0]
    assert gradients(ours) == gradients(plain)


def test_a_custom_all_reduce_stays_in_use():
    run(custom_all_reduce, 4)


def overlap(rank, world):
    """Rank 1 begins its backward pass only when rank 0 has computed all its gradients."""
    device, store = join(per_host=1), dist.distributed_c10d._get_default_store()
    mesh, results = dist.init_device_mesh("cuda", (2,)), []
    for is_attached in (False, True):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(64, 64), nn.Linear(64, 64)).to(device)
        for module in (*model, model):
            fully_shard(module, mesh=mesh, reshard_after_forward=False)
        x = torch.full((1, 64), 1.0 + rank, device=device, requires_grad=True)
        if is_attached:
            attach(model, SPECS[0])
            x.register_hook(lambda _: store.set(f"computed {rank}", "1"))
        loss = model(x).square().sum()
        if is_attached and rank == 1:
            store.wait(["computed 0"], timedelta(seconds=100))
        loss.backward()
        results.append(bits(p.grad for p in model.parameters()))
    assert results[0] == results[1]


def test_the_backward_pass_does_not_wait_for_its_reductions():
    run(overlap, 2)
