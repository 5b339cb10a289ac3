"""The "gradwire" backend gives Gloo's bits with fewer bytes, and no operation goes around it."""

import os
import re
from datetime import timedelta
from pathlib import Path

import gradwire
import pytest
import torch
import torch.distributed as dist
from faults import PAYLOAD, tamper
from gradwire.torch import attach, register_backend, stats
from gradwire.torch._frontends.backend import operations
from ranks import run_ranks, successes
from torch import nn

GUIDE = Path(__file__).parents[3] / "docs/guide/backend.md"


def values(seed, *shape):
    return torch.randn(shape or (96, 64), generator=torch.Generator().manual_seed(seed))


def reductions(g, rank, world):
    dtypes = (torch.float32, torch.float64, torch.bfloat16, torch.float16)
    found = [values(rank + k).to(dtype) for dtype in dtypes for k in range(3)]
    found += [values(rank).t(), values(rank).requires_grad_()]
    works = [dist.all_reduce(x, group=g, async_op=True) for x in found]
    dist.barrier(g)
    assert all(work.is_completed() for work in works)
    mean, source, shard = values(rank), values(rank), torch.empty(96 // world, 64)
    dist.all_reduce(mean, dist.ReduceOp.AVG, g)
    dist.reduce_scatter_single(shard, source, dist.ReduceOp.AVG, g)
    return [*found, mean, source, shard]


def uncompressed(g, rank, world):
    found = [values(rank, 3), values(rank).long(), values(rank), values(rank)]
    dist.all_reduce(found[0], group=g)
    dist.all_reduce(found[1], group=g)
    dist.all_reduce(found[2], dist.ReduceOp.MAX, g)
    dist.reduce_scatter(found[3], [values(rank + k) for k in range(world)], group=g)
    dist.all_gather_object(ranks := [None] * world, rank, g)
    with pytest.raises((RuntimeError, ValueError)):
        dist.all_gather_single(torch.empty(5), values(rank), g)
    return [*found, torch.tensor(ranks)]


def moves(g, rank, world):
    def slots():
        return [values(50 + k) for k in range(world)]

    with torch.inference_mode():
        x, whole, each, gathered = values(rank), torch.cat(slots()), slots(), slots()
        dist.all_gather_single(whole, x, g)
        dist.all_gather(each, x, g)
        dist.gather(x, gathered if rank == 1 else None, 1, g)
        dist.scatter(scattered := values(0), slots() if rank == 1 else None, 1, g)
        dist.broadcast(shared := values(rank), 2, g)
        dist.all_to_all_single(even := values(0), x, group=g)
        rows = [0, 1, 95]
        dist.all_to_all_single(
            uneven := values(0, 3 * rows[rank], 64), x, [rows[rank]] * 3, rows, g
        )
    return [whole, *each, *gathered, scattered, shared, even, uneven]


def messages(g, rank, world):
    found, after, before = [values(0), values(0)], (rank + 1) % world, (rank - 1) % world
    noise = values(rank).view(torch.int32).mul(2654435).view(torch.float32)  # with NaN payloads
    batch = [dist.P2POp(dist.irecv, found[0], before, g), dist.P2POp(dist.isend, noise, after, g)]
    for work in dist.batch_isend_irecv(batch):
        work.wait()
    sent = dist.isend(values(rank), after, g, tag=5)
    assert dist.recv(found[1], group=g, tag=5) == before
    sent.wait()
    return found


def functional(g, rank, world):
    import torch.distributed._functional_collectives as funcol

    x = values(rank)
    found = funcol.all_reduce_coalesced([x, values(rank, 7)], "sum", g)
    found += [funcol.all_gather_single(x, 0, g), funcol.reduce_scatter_single(x, "sum", 0, g)]
    return [y + 0 for y in found]


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(64, 96), nn.Tanh(), nn.Linear(96, 64))


def gradients(model, seed):
    for step in range(2):
        model(values(10 * seed + step)).square().mean().backward()
    return [p.grad.to_local() if hasattr(p, "to_local") else p.grad for p in model.parameters()]


def ddp(g, rank, world):
    plain, hooked = (nn.parallel.DistributedDataParallel(network(), process_group=g) for _ in "ab")
    attach(hooked, "topk")
    return gradients(plain, rank) + gradients(hooked, rank)


def tensor_parallel(g, rank, world):
    from torch.distributed.tensor import parallel

    plan = {"0": parallel.ColwiseParallel(), "2": parallel.RowwiseParallel()}
    # DTensor caches by mesh, and meshes of the same ranks and names compare equal.
    mesh = dist.DeviceMesh.from_group(g, "cpu", mesh_dim_names=(dist.get_backend(g),))
    return gradients(parallel.parallelize_module(network(), mesh, plan), 0)


def pipeline(g, rank, world):
    from torch.distributed import pipelining

    stage = pipelining.PipelineStage(part := network(), rank, world, torch.device("cpu"), group=g)
    schedule = pipelining.Schedule1F1B(stage, 4, loss_fn=nn.functional.mse_loss)
    schedule.step(*[values(1)] * (rank == 0), target=values(2))
    return [p.grad for p in part.parameters()]


def bits(tensors):
    return [t.detach().contiguous().view(-1).view(torch.uint8).numpy().tobytes() for t in tensors]


def check_cases(rank, world):
    register_backend(min_bytes=1024)
    group = dist.new_group(backend="gradwire")
    cases = (reductions, uncompressed, moves, messages, functional, ddp, tensor_parallel, pipeline)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(operations, "_MOST_SIZES", 5)
        for case in cases:
            expected, before = case(dist.group.WORLD, rank, world), stats(group)
            assert bits(case(group, rank, world)) == bits(expected), case.__name__
            original = stats(group).exchanged.original_bytes - before.exchanged.original_bytes
            assert (original == 0) == (case is uncompressed), case.__name__
    assert stats(group).exchanged.size_fraction < 0.95  # f32 normal values allow 0.83
    assert group.bypassed == 0
    group._gloo.barrier().wait()
    assert group.bypassed == 1
    dist.destroy_process_group(group)


def test_operations_and_parallelisms_give_gloos_bits():
    successes(run_ranks(check_cases, 3))


def check_guide(rank, world, folder):
    from torch.distributed.fsdp import fully_shard

    def hsdp():
        mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
        torch.manual_seed(0)
        return mesh, bits(gradients(fully_shard(nn.Linear(64, 1024), mesh=mesh), rank))

    _, expected = hsdp()
    dist.barrier()
    dist.destroy_process_group()
    snippet = re.search(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1]
    place = f'"gradwire", "file://{folder}/store", rank={rank}, world_size={world}'
    exec(snippet.replace('"gradwire"', place), {})
    mesh, found = hsdp()
    assert found == expected
    for group in mesh.get_all_groups():
        assert stats(group).exchanged.original_bytes > 0
        assert group.bypassed == 0
    dist.barrier()
    dist.destroy_process_group()


@pytest.mark.pages
@pytest.mark.slow
def test_the_default_group_of_the_guide_compresses_both_hops_of_hsdp(tmp_path):
    successes(run_ranks(check_guide, 4, str(tmp_path)))


def check_failed_receives(rank, group):
    for sent in (values(0, 900).half(), values(0, 800).bfloat16()):
        if rank == 1:
            dist.send(sent, 0, group)
            continue
        work = dist.irecv(values(0, 900).bfloat16(), 1, group)
        with pytest.raises(gradwire.ArgumentError, match=f"received {len(sent)} elements"):
            work.wait()
        assert (work.source_rank(), work.is_success()) == (1, False)
    dist.barrier()
    if rank == 0:
        work = dist.irecv(values(0), 1, group)
        for _ in range(2):
            with pytest.raises(RuntimeError, match="Timed out"):
                work.wait(timedelta(milliseconds=1))


def check_failures(rank, world):
    def new_group(min_bytes=1024):
        register_backend(min_bytes=min_bytes)
        return dist.new_group(backend="gradwire")

    with pytest.raises(gradwire.ArgumentError, match=r"rank 1 has .*min_bytes 2"):
        new_group(rank + 1)
    with pytest.raises(gradwire.ArgumentError, match=r"rank 1 has tensor 0 of shape \(901,\)"):
        dist.all_reduce(values(0, 900 + rank), group=new_group())
    with pytest.MonkeyPatch.context() as patch:
        model = nn.parallel.DistributedDataParallel(network(), process_group=new_group())
        if rank == 1:
            tamper(patch, "all_reduce", 1, PAYLOAD)()
        with pytest.raises(RuntimeError, match="checksum" if rank == 1 else "checksum|by peer"):
            gradients(model, rank)
        patch.setenv("GRADWIRE_DISABLE", "1")
        dist.all_reduce(x := torch.ones(900), group=(disabled := new_group()))
        assert (x.sum(), stats(disabled).plain_bytes) == (1800, 3600)
        (dist.send if rank else dist.recv)(x, 1 - rank, disabled)
        assert stats(disabled).plain_bytes == 3600 * (1 + rank)
    check_failed_receives(rank, new_group())
    group = new_group()
    if rank == 1:
        dist.send(torch.zeros(3), 0, group)
        dist.recv(torch.zeros(1), 0)
        os._exit(0)
    with pytest.raises(gradwire.CorruptError, match="another size or dtype"):
        dist.recv(values(0), 1, group)
    work = dist.all_reduce(values(0), group=group, async_op=True)
    with pytest.raises(gradwire.TransportError, match="did not finish within"):
        work.wait(timedelta(milliseconds=1))
    dist.send(torch.zeros(1), 1)
    with pytest.raises(gradwire.TransportError, match="A rank has died"):
        work.wait()
    assert not work.is_success()


@pytest.mark.slow
def test_mismatches_damage_and_a_dead_rank_are_errors():
    successes(run_ranks(check_failures, 2)[:1])


@pytest.mark.parametrize("options", [{"spec": "topk"}, {"spec": "bf16+lossless"}, {"min_bytes": 0}])
def test_invalid_options_are_refused(options):
    with pytest.raises(gradwire.ArgumentError, match=next(iter(options))):
        register_backend(**options)


def wait_in_a_callback(rank, world):
    register_backend()
    group = dist.new_group(backend="gradwire")

    def add(tensor):
        return dist.all_reduce(tensor, group=group, async_op=True).get_future()

    if rank:  # so that rank 0's first sum is still open when it gets its callback
        dist.barrier()
    future = add(torch.ones(50_000)).then(lambda done: add(done.value()[0]).wait()[0])
    if not rank:
        dist.barrier()
    return future.wait().unique().tolist()


def test_a_callback_may_wait_for_another_collective():
    assert successes(run_ranks(wait_in_a_callback, 2)) == [[4.0]] * 2
