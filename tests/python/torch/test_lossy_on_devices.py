"""A device's lossy gradients cross in chunks and come back sparse, with the bits of the CPU."""

import itertools
from datetime import timedelta
from unittest import mock

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

import accelerator  # noqa: E402
from device_training import CPU, Model, form_nodes, replicated, sgd, sharded, train  # noqa: E402
from gradwire.torch import attach  # noqa: E402
from gradwire.torch._comm.link import Link  # noqa: E402
from gradwire.torch._loop import samples  # noqa: E402
from gradwire.torch._lossy import local_group  # noqa: E402
from gradwire.torch._lossy.buckets import LossyBuckets  # noqa: E402
from gradwire.torch._session.routes import chunks  # noqa: E402
from torch import distributed as dist  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402
from torch.distributed.tensor import Shard  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

from testbed.accelerator import simulation  # noqa: E402

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]

TOPK = "topk(keep=0.02,defaults=plain)"
TWO_BY_TWO = [0, 0, 1, 1]


def begin(labels):
    """Cut the small model's buckets into many chunks. Returns a group for the CPU."""
    form_nodes(labels)
    chunks.CHUNK_BYTES = 1000
    return dist.new_group(backend="gloo")


def trained(model, spec):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.25, momentum=0.5)
    state = attach(model, spec, optimizer=optimizer)
    weights, _ = train(model, optimizer)
    state.close()
    return weights


def dtypes(rank, world, device):
    gloo = begin(range(world))
    for dtype in (torch.bfloat16, torch.float16):
        for spec in (
            TOPK,
            "dgc(keep=0.01,warmup=3,defaults=plain)",
            "powersgd",
            "qsgd",
            "efsign",
            "lgreco",
        ):
            found = [
                trained(DistributedDataParallel(Model(at).to(dtype), process_group=group), spec)
                for at, group in [(device, None), (CPU, gloo)]
            ]
            assert found[0] == found[1], (dtype, spec)


def test_chunks_of_every_dtype_give_the_bits_of_the_cpu_on_a_device():
    accelerator.run(dtypes, 2)


def bounded(rank, world, device):
    begin(range(world))
    samples._WEIGHTS = samples._LEAST_WEIGHTS = 16  # Like the chunks, for a model of this size.
    samples._core.sample_stride = lambda elements, tensors: elements // 16 | 1
    trained(replicated(device), TOPK)
    return simulation.pinned_bytes() / sum(p.nbytes for p in Model(CPU).parameters())


@accelerator.simulated_only
def test_pinned_memory_for_a_device_holds_a_few_chunks():
    assert max(accelerator.run(bounded, 2)) < 0.25


def overflow_and_unused(rank, world, device):
    gloo = begin(TWO_BY_TWO)

    def run(at, group, spec, **options):
        inner = Model(at).half()
        model = DistributedDataParallel(inner, process_group=group, find_unused_parameters=True)
        state = attach(model, spec, optimizer=(optimizer := sgd(model)), **options)
        skipped, forward = [], inner.layers[0].forward
        state.set_loss_scale(4.0)
        for step in range(6):
            optimizer.zero_grad()
            inner.layers[0].forward = (lambda total, _: total) if step == 4 else forward
            (model(step) * (torch.inf if (step, rank) == (2, 3) else 4.0)).backward()
            grads = [p.grad for p in model.parameters() if p.grad is not None]
            skipped.append(not all(bool(grad.isfinite().all()) for grad in grads))
            if not skipped[-1]:
                optimizer.step()
        state.close()
        assert skipped == [step == 2 for step in range(6)]
        return [p.tolist() for p in model.parameters()]

    for spec in (TOPK, "dgc(keep=0.02,defaults=plain)", "powersgd"):
        assert run(device, None, spec) == run(CPU, gloo, spec, local_group="auto"), spec


def test_overflows_and_unused_parameters_on_a_device_leave_the_state_of_the_cpu():
    accelerator.run(overflow_and_unused, 4)


def by_columns(device, mesh):
    model = Model(device)
    fully_shard(model.layers[3], mesh=mesh, shard_placement_fn=lambda _: Shard(1))
    return fully_shard(model, mesh=mesh)


def slices(rank, world, device, labels):
    begin(labels)
    mesh = dist.init_device_mesh(device.type, (world,))
    # A denser warm-up would exceed FSDP2's bytes, and so be cut short there but not under DDP.
    for spec in (
        TOPK,
        "dgc(keep=0.01,warmup=3,schedule=0.0625/0.03/0.02,values=f32,defaults=plain)",
    ):
        local_group._LEAST_SLICED = 2**20
        expected = trained(replicated(device), spec)
        local_group._LEAST_SLICED = 4000
        for model in (replicated(device), sharded(device, mesh), by_columns(device, mesh)):
            assert trained(model, spec) == expected, spec
    for spec in ("powersgd", "efsign(way=gather)"):
        assert trained(sharded(device, mesh), spec) == trained(replicated(device), spec), spec


@pytest.mark.parametrize("labels", [[0, 1, 1, 0], [0, 1, 2, 3]])
@pytest.mark.exhaustive(except_for=["labels0"])
def test_shards_and_slices_on_devices_get_the_means_of_whole_parameters(labels):
    accelerator.run(slices, 4, labels)


def overlap(rank, world, device):
    """The others exchange only once rank 0 has gone on, and it then reads a gradient alone."""
    begin(TWO_BY_TWO)
    state = attach(model := sharded(device, dist.init_device_mesh(device.type, (world,))), TOPK)
    train(model)
    store, seen = dist.distributed_c10d._get_default_store(), []
    exchange = LossyBuckets.exchange_added

    def late_exchange(*arguments):
        store.wait(["gone on"], timedelta(seconds=20))
        return exchange(*arguments)

    def go_on(_):
        if rank == 0:
            store.set("gone on", "")
            seen.append(model.layers[-1].weight.grad.to_local().clone())

    model.zero_grad()
    model.layers[-3].register_forward_hook(lambda _, __, x: x.register_hook(go_on) and None)
    with mock.patch.object(LossyBuckets, "exchange_added", late_exchange if rank else exchange):
        model(0).backward()
    assert rank or seen[0].tolist() == model.layers[-1].weight.grad.to_local().tolist()
    state.close()


def test_plain_fsdp2_overlaps_error_feedback_on_nodes_of_several_devices():
    accelerator.run(overlap, 4)


def coded_weights(rank, world, device):
    """Return whether gradwire has carried the weights, and the results, by mesh and link."""
    begin(TWO_BY_TWO)
    found = {}
    for shape, is_slow in itertools.product([(4,), (2, 2)], [False, True]):
        names = ("replicate", "shard")[-len(shape) :]
        model = sharded(device, dist.init_device_mesh(device.type, shape, mesh_dim_names=names))
        with mock.patch.object(Link, "is_slow", is_slow):
            state = attach(model, TOPK)
            weights, _ = train(model)
        found[shape, is_slow] = state.stats().all_gather.original_bytes > 0, weights
        state.close()
    return found


def weights_after_a_misread_link(rank, world, device):
    begin(TWO_BY_TWO)
    model = sharded(device, dist.init_device_mesh(device.type, (world,)))
    with mock.patch.object(Link, "is_slow", True):
        state = attach(model, TOPK)
    gathered = [0]
    with mock.patch.object(Link, "is_slow", False):
        for step in range(6):
            train(model, steps=[step])
            gathered.append(state.stats().all_gather.original_bytes)
    assert [b > a for a, b in itertools.pairwise(gathered)] == [True] * 4 + [False] * 2


def test_weights_return_to_the_device_backend_if_the_link_only_seemed_slow():
    accelerator.run(weights_after_a_misread_link, 4)


def test_weights_leave_the_device_beside_a_lossy_spec_only_for_a_slow_link_between_nodes():
    for found in accelerator.run(coded_weights, 4):
        assert [case for case, (is_coded, _) in found.items() if is_coded] == [((4,), True)]
        assert all(weights == found[shape, False][1] for (shape, _), (_, weights) in found.items())
