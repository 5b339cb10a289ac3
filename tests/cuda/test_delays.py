"""No front end's results depend on how far devices and streams are behind, or on how it ends."""

import contextlib
import gc
import logging.handlers
import os
from functools import partial
from unittest import mock

import gradwire
import pytest
import torch
import torch.distributed as dist
from cuda_ranks import bits, devices_with_a_context, join, run
from device_training import Model, replicated, sgd, sharded
from gradwire.torch import DiLoCo, GossipOptimizer, ShardedOptimizer, attach
from gradwire.torch._session.routes import node_group
from torch.distributed.fsdp import FullyShardedDataParallel

from testbed.cuda import controls

TOPK = "topk(keep=0.1,dense_below=0,defaults=plain)"
STEPS = 4


def attached(model, spec, **options):
    optimizer = sgd(model)
    return model, optimizer, attach(model, spec, optimizer=optimizer, **options)


def ddp(spec, device, **options):
    return attached(replicated(device), spec, **options)


def fsdp1(device):
    return attached(FullyShardedDataParallel(Model(device), device_id=device), "lossless")


def fsdp2(spec, device, **options):
    return attached(sharded(device, dist.init_device_mesh("cuda", (4,))), spec, **options)


def hsdp(spec, device):
    mesh = dist.init_device_mesh("cuda", (2, 2), mesh_dim_names=("replicate", "shard"))
    return attached(sharded(device, mesh), spec)


def wrapped(make, device):
    optimizer = make(model := Model(device))
    return model, optimizer, optimizer


def zero(spec, model):
    return ShardedOptimizer(torch.optim.SGD, model.parameters(), lr=0.25, spec=spec)


def backend(device):
    gradwire.torch.register_backend()
    model = replicated(device, group := dist.new_group(backend="gradwire"))
    return model, sgd(model), mock.Mock(close=partial(dist.destroy_process_group, group))


#: Each returns the model, the optimizer and what has ``close``. Pipelines refuse devices.
FRONT_ENDS = {
    "ddp": partial(ddp, "lossless"),
    "ddp-host": partial(ddp, "lossless", exchange="two_shot"),
    "ddp-whole-buckets": partial(ddp, "lossless", order="rank"),
    "ddp-bf16": partial(ddp, "bf16"),
    "ddp-topk": partial(ddp, TOPK),
    "ddp-blockwise": partial(ddp, "blockwise"),
    "fsdp1": fsdp1,
    "fsdp2": partial(fsdp2, "lossless", gather="delta"),
    "fsdp2-qsgd": partial(fsdp2, "qsgd"),
    "fsdp2-topk": partial(fsdp2, TOPK),
    "hsdp": partial(hsdp, "powersgd(matrix_rank=2,delay=warn)"),
    "zero": partial(wrapped, partial(zero, "lossless")),
    "zero-topk": partial(wrapped, partial(zero, TOPK)),
    "diloco": partial(wrapped, lambda model: DiLoCo(model, sgd(model), sync_every=2)),
    "gossip": partial(wrapped, lambda model: GossipOptimizer(sgd(model))),
    "backend": backend,
}


def train(name, device, ending, seed):
    """The results are still queued on the device when the session ends."""
    model, optimizer, session = FRONT_ENDS[name](device)
    results = list(model.parameters())
    for step in range(STEPS):
        if seed is not None:
            controls.set_delays(0.01, (seed, dist.get_rank()))
        optimizer.zero_grad()
        results.append((loss := model(step)).detach())
        if seed is not None and step == STEPS - 1 and (dist.get_rank() + seed) % 2:
            controls.set_delays(0.001 if "blockwise" in name else 0.02)
        loss.backward()
        optimizer.step()
    controls.set_delays(0)
    if ending == "wait":
        torch.cuda.synchronize()
    if ending in ("wait", "close"):
        session.close()
    if ending == "exception":
        with contextlib.suppress(KeyboardInterrupt), contextlib.closing(session):
            raise KeyboardInterrupt
    return [tensor.detach() for tensor in results]


def compare_with_an_undelayed_run(rank, world, name, seeds):
    device, wrong = join(), []
    expected = bits(train(name, device, "wait", None))
    for seed in seeds:
        ending = ("return", "exception", "close")[seed % 3]
        results = train(name, device, ending, seed)
        gc.collect()
        if bits(results) != expected:
            wrong.append((seed, ending))
    # The backend leaves small tensors to Gloo, whose threads open a context on device 0.
    assert devices_with_a_context() == [device.index] or name == "backend"
    return wrong


@pytest.mark.parametrize("name", FRONT_ENDS)
@pytest.mark.exhaustive(except_for=["ddp", "ddp-host", "fsdp1", "fsdp2", "gossip", "backend"])
def test_delays_change_no_bit_however_the_session_ends(name):
    assert run(compare_with_an_undelayed_run, 4, name, range(2)) == [[]] * 4


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", FRONT_ENDS)
def test_delays_of_further_seeds_change_no_bit(name):
    assert run(compare_with_an_undelayed_run, 4, name, range(2, 12)) == [[]] * 4


def fail_after_a_step(rank, world, variables):
    os.environ.update(variables)
    device, gloo, weights = join(), dist.new_group(backend="gloo"), []
    for fails in (False, True):
        model, optimizer, state = ddp("lossless", device)
        controls.set_delays(0.05 * fails * (rank % 2))
        model(0).backward()
        optimizer.step()
        dist.barrier(gloo)
        if fails:
            state._session.abort(gradwire.TransportError("the script gives up"))
        weights.append(bits(model.parameters()))
    assert weights[1] == weights[0]


@pytest.mark.parametrize("variables", [{}, {"NCCL_SHM_DISABLE": "1"}], ids=["memory", "sockets"])
def test_a_failure_leaves_the_step_before_it_intact(variables):
    run(fail_after_a_step, 4, variables)


def miss_the_gather(rank, world):
    device, gloo = join(), dist.new_group(backend="gloo")
    node_group._PATIENCE_AFTER_FAILURE_S = 0.1 if rank == 0 else 100
    logging.getLogger("gradwire.torch").addHandler(log := logging.handlers.BufferingHandler(9))
    model, _, state = ddp("lossless", device, exchange="two_shot")  # It gathers after the step.
    for step in range(4):
        if (step, rank) == (3, 1):
            node = state._session._connected.shares.node
            node._group = mock.Mock(wraps=node._group, _allgather_base=mock.Mock())
        model(step).backward()
    dist.barrier(gloo)
    state._session.abort(gradwire.TransportError("the script gives up"))
    torch.cuda.synchronize()
    return any("are not valid" in record.getMessage() for record in log.buffer)


def test_a_rank_whose_node_never_completes_the_step_gives_up_and_says_so():
    assert run(miss_the_gather, 4) == [True, False, False, False]
