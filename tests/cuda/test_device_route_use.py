"""When `attach` takes the route through the kernels, what that costs, and how it fails."""

import logging.handlers
import os
import signal
import time
from unittest import mock

import faults
import gradwire
import pytest
import torch
import torch.distributed as dist
from cuda_ranks import bits, join, run
from device_training import replicated, sgd, sharded
from gradwire.torch import Rule, attach, hook
from gradwire.torch._session.supervisor import Supervisor
from ranks import Failure, run_ranks
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from testbed.cuda import controls


def step(model, number=0):
    model.zero_grad()
    model(number).backward()


def routes_of_options(rank, world):
    device, found = join(1), []
    for spec, options in [
        ("lossless", {}),
        ("hhuff", {"timeout": 100, "threads": 1}),
        ("auto", {}),
        ("none", {}),
        ("lossless(level=2)", {}),
        ("bf16+lossless", {}),
        ("lossless", {"order": "rank"}),
        ("lossless", {"rules": [Rule("layers.0.*", spec="hhuff")]}),
        ("lossless", {"nodes": [0, 0, 1]}),
        ("lossless", {"nodes": [0, 0, 0]}),
    ]:
        state = attach(model := replicated(device), spec, **options)
        step(model)
        found.append((state.stats().route, state.stats().why_not_device))
        state.close()
    state, _ = hook("lossless")
    return [*found, (state.stats().route, state.stats().why_not_device)]


def test_stats_name_the_route_and_why_it_is_not_the_device():
    option = "an option asks for gradwire's exchange on the host"
    assert run(routes_of_options, 3) == 3 * [
        [
            ("device", ""),
            ("device", ""),
            ("plain", ""),
            ("plain", "the kernels do not run the spec 'none'"),
            ("host", "the kernels do not run the spec 'lossless(level=2)'"),
            ("host", "the kernels do not run the spec 'bf16+lossless'"),
            ("host", option),
            ("host", option),
            ("host", "the nodes have different numbers of ranks"),
            ("plain", "all ranks are on one node"),
            ("host", "rank 0: the model was not given, or was not on one GPU at attach"),
        ]
    ]


def train_without_kernels_on_rank_1(rank, world):
    if rank == 1:
        os.environ["CUDA_ON_CPU_NO_KERNELS"] = "1"
    logging.getLogger("gradwire.torch").addHandler(log := logging.handlers.BufferingHandler(9))
    device = join(1)
    state = attach(model := replicated(device), "lossless")
    step(model)
    step(plain := replicated(device))
    assert bits(p.grad for p in model.parameters()) == bits(p.grad for p in plain.parameters())
    assert state.stats().why_not_device.startswith("rank 1: the kernels need compute capability")
    return state.stats().route, [record.levelname for record in log.buffer]


def test_all_ranks_code_on_the_host_if_one_cannot_load_the_kernels():
    assert run(train_without_kernels_on_rank_1, 2) == [("host", []), ("host", ["WARNING"])]


class Mixed(nn.Module):
    def __init__(self):
        super().__init__()
        dtypes = torch.float64, torch.float32, torch.complex64
        self.weights = nn.ParameterList(torch.zeros(999, dtype=dtype) for dtype in dtypes)

    def forward(self, _):
        return sum((p * torch.randn(999).to(p.device)).real.sum() for p in self.weights)


def mixed_dtypes(rank, world):
    device, results = join(1), []
    for options in ({}, {"piece_elements": 2**18}):
        torch.manual_seed(rank)
        layers = Mixed().to(device)
        state = attach(model := DistributedDataParallel(layers), "lossless", **options)
        for _ in range(3):
            step(model)
        results.append(bits(p.grad for p in layers.parameters()))
        state.close()
    return results[0] == results[1]


def test_float64_takes_the_host_in_the_same_step():
    assert all(run(mixed_dtypes, 3))


def costs_of_a_steady_step(rank, world, per_host):
    device = join(per_host)
    torch.manual_seed(0)
    layers = nn.Sequential(*(nn.Linear(256, 256, bias=False) for _ in range(6)))
    model = DistributedDataParallel(
        layers.to(device), bucket_cap_mb=0.2, gradient_as_bucket_view=True
    )
    state, x = attach(model, "lossless"), torch.randn(8, 256, device=device) * (rank + 1)
    for _ in range(3):
        model(x).square().sum().backward()
        model.zero_grad(set_to_none=False)
    loss = model(x).square().sum()
    before, buckets, held = controls.counts(), state.stats().buckets, torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    with mock.patch.object(
        Supervisor, "await_event", autospec=True, side_effect=Supervisor.await_event
    ) as waits:
        loss.backward()
    after, buckets = controls.counts(), state.stats().buckets - buckets
    assert buckets > 2
    assert torch.cuda.max_memory_allocated() - held < 2.2 * layers[0].weight.nbytes  # autograd's
    return (
        after.bytes_to_host - before.bytes_to_host,
        waits.call_count + after.spinning_waits - before.spinning_waits,
        (after.own_kernels - before.own_kernels) / buckets,
    )


@pytest.mark.parametrize(("world", "per_host", "launches"), [(3, 1, 4), (4, 2, 2)])
def test_a_step_copies_nothing_to_the_host_and_waits_once(world, per_host, launches):
    assert run(costs_of_a_steady_step, world, per_host) == [(0, 1, launches)] * world


def fail_in_a_step(rank, world, kind, per_host, is_sharded):
    os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "0"  # PyTorch would end the process.
    device = join(per_host)
    model = (
        sharded(device, dist.init_device_mesh("cuda", (world,)))
        if is_sharded
        else replicated(device)
    )
    state = attach(model, "lossless")
    for number in range(3):
        step(model, number)
    loss = model(3)
    torch.cuda.synchronize()
    if kind == "frozen":
        faults.set_timeout(state, 2)
    if rank == 1 and kind == "dead":
        os.kill(os.getpid(), signal.SIGKILL)
    if rank == 1 and kind == "frozen":
        time.sleep(6)
    if rank == 1 and kind == "failed":
        faults.abort(state, gradwire.ArgumentError("the script gives up"))
    began = time.monotonic()
    with pytest.raises((RuntimeError, gradwire.GradwireError)) as raised:
        loss.backward()
    torch.cuda.synchronize()  # Nothing is left to wait for the lost rank.
    return str(raised.value), time.monotonic() - began


@pytest.mark.parametrize("kind", ["failed", "frozen", "dead"])
@pytest.mark.parametrize(("world", "per_host", "is_sharded"), [(4, 2, False), (2, 1, True)])
def test_a_failed_or_frozen_rank_gives_every_rank_an_error(kind, world, per_host, is_sharded):
    results = run_ranks(fail_in_a_step, world, kind, per_host, is_sharded)
    assert isinstance(results.pop(1), Failure) == (kind == "dead"), results
    cause = {"failed": "the script gives up", "frozen": "no progress", "dead": "has died"}[kind]
    for result in results:
        assert not isinstance(result, Failure), result
        assert cause in result[0]
        assert result[1] < 30  # The group's time-out is longer.


def pause_in_the_backward_pass(rank, world):
    model = replicated(join(1))
    state = attach(model, "lossless")
    for number in range(3):
        step(model, number)
    faults.set_timeout(state, 2)
    model.module.layers[0].weight.register_hook(lambda _: time.sleep(4))
    step(model)
    return state.stats().steps


def test_a_backward_pass_may_take_longer_than_the_timeout():
    assert run(pause_in_the_backward_pass, 2) == [4, 4]


def choose(rank, world, coding_s, plain_s):
    """Makes the kernels seem that fast, and each plain all-reduce that slow."""
    device, all_reduce, routes = join(1), dist.all_reduce, []

    def slow_all_reduce(*arguments, **options):
        time.sleep(plain_s)
        return all_reduce(*arguments, **options)

    with mock.patch.object(gradwire._core.Gpu, "coding_s", return_value=coding_s):
        state = attach(model := replicated(device), "auto")
    optimizer = sgd(model)
    with mock.patch.object(dist, "all_reduce", slow_all_reduce):
        for number in range(14):
            routes.append(state.stats().route[0])
            step(model, number)
            optimizer.step()
    saved, choice = state.state_dict(), state.stats().choice
    state.close()
    (resumed := attach(model, "auto")).load_state_dict(saved)
    step(model)
    return "".join(routes), choice.spec, resumed.stats().route


def test_auto_codes_where_the_link_is_slower_than_the_kernels():
    assert run(choose, 2, 1e-12, 0.15) == [(6 * "p" + 8 * "d", "lossless(level=0)", "device")] * 2


def test_auto_never_codes_with_kernels_that_cannot_pay():
    assert run(choose, 2, 1.0, 0) == [(14 * "p", "none", "plain")] * 2
