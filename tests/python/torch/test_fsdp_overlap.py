"""FSDP2's reductions run beside the backward pass, and give the bits of PyTorch's."""

from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from gradwire import GradwireError
from gradwire.torch import attach
from ranks import run_ranks, successes
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

pytestmark = pytest.mark.skipif(torch.__version__ < "2.13", reason="needs PyTorch 2.13")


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


def test_the_backward_pass_does_not_wait_for_its_reductions():
    successes(run_ranks(check_overlap, 2))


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


def test_accumulation_and_early_readers_get_pytorchs_bits_with_shards_on_several_nodes():
    successes(run_ranks(check_bits, 4))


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
