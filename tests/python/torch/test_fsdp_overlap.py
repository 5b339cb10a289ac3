"""FSDP2's reductions run beside the backward pass, and give the bits of PyTorch's."""

import copy
import unittest
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from gradwire import ArgumentError, GradwireError
from gradwire.torch import attach
from gradwire.torch._frontends.fsdp import overlap
from ranks import run_ranks, successes
from torch import nn
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor
from torch.utils.checkpoint import checkpoint

has_overlap = torch.__version__ < "2.17"


def mesh_of(*shape):
    return dist.init_device_mesh("cpu", shape, mesh_dim_names=("replicas", "shards")[-len(shape) :])


def sharded(mesh, layers=3, **options):
    torch.manual_seed(1)
    model = nn.Sequential(*(nn.Linear(21, 21) for _ in range(layers)))
    for layer in model:
        fully_shard(layer, mesh=mesh, **options)
    return fully_shard(model, mesh=mesh, **options)


def batch(step):
    return torch.randn(4, 21, generator=torch.Generator().manual_seed(9 * step + dist.get_rank()))


def gradients(model):
    return [p.grad.to_local().numpy().tobytes() for p in model.parameters()]


def check_overlap(rank, world):
    """Rank 1 begins its backward pass only when rank 0 has computed all its gradients."""
    store = dist.distributed_c10d._get_default_store()
    for mesh, layers in [(mesh_of(2), 2), (mesh_of(2, 1), 6)]:
        plain, model = (sharded(mesh, layers, reshard_after_forward=False) for _ in range(2))
        attach(model, "lossless")
        plain(batch(0)).square().sum().backward()
        x, key = batch(0).requires_grad_(), f"computed {layers}"
        loss = model(x).square().sum()
        if rank == 0:
            x.register_hook(lambda _, key=key: store.set(key, "1"))
        else:
            store.wait([key], timedelta(seconds=100))
        loss.backward()
        assert gradients(model) == gradients(plain)


@pytest.mark.slow
@pytest.mark.skipif(not has_overlap, reason="only PyTorch 2.15 and 2.16 overlap")
def test_the_backward_pass_does_not_wait_for_its_reductions():
    successes(run_ranks(check_overlap, 2))


def on_a_future_release(rank, world):
    plain, model = sharded(mesh_of(2)), sharded(mesh_of(2))
    torch.__version__ = type(torch.__version__)("2.99.0")
    attach(model, "lossless")
    case = unittest.TestCase()
    with (case.assertNoLogs if rank else case.assertLogs)("gradwire.torch", "WARNING") as logs:
        for step in range(2):
            for each in (plain, model):
                each(batch(step)).square().sum().backward()
    assert gradients(model) == gradients(plain)
    return logs and logs.output


@pytest.mark.slow
def test_a_future_release_runs_and_says_once_that_overlap_is_off():
    ((line,), _) = successes(run_ranks(on_a_future_release, 2))
    assert "PyTorch 2.99.0 is newer" in line


def accumulate(model, reads):
    """Three micro-batches: without the hop between replicas, then twice with it."""
    seen = []
    if reads == "parameter hook":
        for p in model.parameters():
            p.register_post_accumulate_grad_hook(lambda p: seen.append(p.grad.to_local().sum()))
    elif reads == "module hook":
        last = model[-1].weight

        def read(*_):
            seen.append(last.grad is not None and last.grad.to_local().sum())

        model[0].register_full_backward_pre_hook(read)
    for step in range(3):
        model.set_requires_all_reduce(step > 0)
        model(batch(step)).float().square().sum().backward()
    return gradients(model), seen


def check_bits(rank, world):
    mesh, half = mesh_of(2, 2), MixedPrecisionPolicy(param_dtype=torch.float16)
    for options, reads in [
        ({}, None),
        ({"mp_policy": half}, None),  # which FSDP2 divides and casts after the reduction
        ({}, "parameter hook"),
        ({}, "module hook"),
    ]:
        expected = accumulate(sharded(mesh, **options), reads)
        state = attach(model := sharded(mesh, **options), "lossless", nodes=range(world))
        assert accumulate(model, reads) == expected, (options, reads)
        state.close()


@pytest.mark.slow
def test_accumulation_and_early_readers_get_pytorchs_bits_with_shards_on_several_nodes():
    successes(run_ranks(check_bits, 4))


def read_early(mesh, how, spec):
    """Two micro-batches in which something uses the last layer's gradient in the backward pass."""
    model, seen = sharded(mesh), []
    state = spec and attach(model, spec)
    last = model[-1].weight
    readers = {
        "to_local": lambda: last.grad.to_local().tolist(),
        "operator": lambda: (last.grad + 1).to_local().tolist(),
        "list": lambda: torch._foreach_mul_([last.grad], 0.3) and None,
        "copy": lambda: copy.deepcopy(last.grad).to_local().tolist(),
        "one rank": lambda: (dist.get_rank() or last.grad.to_local().tolist(), dist.barrier()),
    }
    for step in range(2):
        x = batch(step).requires_grad_()
        penalty = sum(p.to_local().square().sum() for p in model.parameters() if how == "penalty")
        if how in readers:
            x.register_hook(lambda _: seen.append(readers[how]()))
        (penalty + model(x).square().sum()).backward()
        assert {type(p.grad) for p in model.parameters()} == {DTensor}
    if state:
        state.close()
    return gradients(model), seen


def retry(mesh, spec, zeroes):
    model = sharded(mesh)
    state = spec and attach(model, spec)
    x = batch(0).requires_grad_()
    x.register_hook(lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        model(x).square().sum().backward()
    if zeroes == "before":
        model.zero_grad(set_to_none=False)
    model.reset_iter_state()
    if zeroes == "after":
        model.zero_grad(set_to_none=False)
    model(batch(1)).square().sum().backward()
    if state:
        state.close()
    return gradients(model)


def check_unobservable(rank, world):
    for mesh in (mesh_of(2), mesh_of(2, 1), mesh_of(1, 2)):
        for how in ("to_local", "operator", "list", "copy", "one rank", "penalty"):
            assert read_early(mesh, how, "lossless") == read_early(mesh, how, None), (mesh, how)
        for zeroes in ("before", "after", "never") * hasattr(FSDPModule, "reset_iter_state"):
            assert retry(mesh, "lossless", zeroes) == retry(mesh, None, zeroes), (mesh, zeroes)


@pytest.mark.slow
def test_hooks_penalties_and_abandoned_passes_see_the_gradients_of_plain_fsdp2():
    successes(run_ranks(check_unobservable, 2))


def check_reentrant(rank, world):
    layers = [sharded(mesh_of(2), 1) for _ in range(2)]
    state = attach(nn.ModuleList(layers), "lossless")
    x = batch(0).requires_grad_()
    for layer in layers:
        x = checkpoint(layer, x, use_reentrant=True)
    x.sum().backward()
    assert {type(p.grad) for layer in layers for p in layer.parameters()} == {DTensor}
    return state.stats().steps


def test_passes_inside_reentrant_checkpoints_end_with_the_outer_one():
    assert successes(run_ranks(check_reentrant, 2)) == [1, 1]


def unequal_replicas(mesh, spec):
    model = sharded(mesh, reshard_after_forward=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    state = spec and attach(model, spec, nodes=[0, 0, 1, 1], timeout=60)
    for step in range(3):
        count = 1 + (step + mesh["replicas"].get_local_rank()) % 2
        for part in range(count):
            model.set_requires_all_reduce(part == count - 1)
            model(batch(step + part)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    weights = [p.to_local().tolist() for p in model.parameters()]
    for layer in model:
        layer.unshard()
    if dist.get_rank() == 0:  # which evaluates alone
        with torch.no_grad():
            model(batch(0))
    dist.barrier()
    if state:
        state.close()
    return weights


def check_unequal_replicas(rank, world):
    expected = unequal_replicas(mesh := mesh_of(2, 2), None)
    for spec in ("lossless", "auto"):
        assert unequal_replicas(mesh, spec) == expected, spec
    return [
        unequal_replicas(mesh, s)
        for s in ("topk(keep=0.1,dense_below=0,defaults=plain)", "blockwise")
    ]


@pytest.mark.slow
def test_no_rank_waits_where_plain_hsdp_does_not():
    weights = successes(run_ranks(check_unequal_replicas, 4))
    assert weights[:2] == weights[2:]


def check_newer_pytorch(rank, world):
    mesh, expected = mesh_of(2), read_early(mesh_of(2), "to_local", None)
    torch.__version__ = type(torch.__version__)("2.99.0")
    overlap.Overlap.add = None
    assert read_early(mesh, "to_local", "lossless") == expected
    model = sharded(mesh)
    del model[1]._get_fsdp_state()._fsdp_param_group._reduce_scatter_comm
    with pytest.raises(ArgumentError, match=r"2\.99\.0, whose \w+ has no _reduce_scatter_comm"):
        attach(model, "lossless")


def test_an_unknown_pytorch_gets_no_overlap_and_an_error_if_its_interfaces_have_moved():
    successes(run_ranks(check_newer_pytorch, 2))


def check_diverging(rank, world):
    attach(model := sharded(mesh_of(2, 1), 1), "lossless")
    model(batch(0)).sum().backward()
    model[0].bias.requires_grad_(rank == 0)
    with pytest.raises(GradwireError) as caught:
        model(batch(1)).sum().backward()
    dist.barrier()
    return str(caught.value)


def test_replicas_that_begin_to_use_other_parameters_get_an_error_before_the_time_out():
    for message in successes(run_ranks(check_diverging, 2)):
        assert "no progress" not in message
