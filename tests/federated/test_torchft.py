"""The process group under torchft's manager and lighthouse. Most replicas here are threads."""

import contextlib
import gc
import os
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import accelerator
import pytest
import torch
import torchft
from gradwire import ArgumentError
from gradwire.integrations.torchft import ProcessGroupGradwire
from torch.distributed import ReduceOp
from torchft.local_sgd import DiLoCo, LocalSGD

from examples import torchft_replicas as example
from testbed.accelerator import simulation

pytestmark = pytest.mark.timeout(400)
LARGE, SMALL = 50_000, 10  # elements that are compressed, and that go through Gloo


def on_each(function, items):
    with ThreadPoolExecutor(len(items)) as pool:
        return list(pool.map(function, range(len(items)), items))


def test_a_killed_replica_rejoins_and_training_goes_on(capsys):
    example.main()
    before, after = capsys.readouterr().out.rsplit("starting replica 0", 1)
    assert "replica 0 has died" in before
    assert "quorum of 1" in before.partition("discarded")[2]
    line = r"replica {}, step (\d+), quorum of 2: loss (\S+), weights (\w+), sent (\d+)%"
    restarted, survivor = (re.findall(line.format(r), after)[: example.STEPS] for r in range(2))
    assert [step[::2] for step in restarted] == [step[::2] for step in survivor]
    assert len({weights for _, _, weights, _ in restarted}) == example.STEPS
    _, loss, _, percent = restarted[-1]
    assert float(loss) < float(re.search(r"loss (\S+),", before)[1])
    assert int(percent) < 80


def train(method, groups):
    def run(replica, parts):
        model, optimizer, manager = parts
        loop, generator = contextlib.nullcontext(), torch.Generator().manual_seed(replica)
        if method == "ddp":
            model = torchft.DistributedDataParallel(manager, model)
            optimizer = torchft.Optimizer(manager, optimizer)
        elif method == "local_sgd":
            loop = LocalSGD(manager, model, optimizer, 2)
        else:
            outer = [torch.optim.SGD(layer.parameters(), lr=0.7, momentum=0.9) for layer in model]
            loop = DiLoCo(manager, list(model), optimizer, outer, 4, fragment_sync_delay=1)
        with loop:
            while manager.current_step() < 3:
                optimizer.zero_grad()
                model(torch.randn(4, 128, generator=generator)).square().mean().backward()
                optimizer.step()
        return [parameter.detach().numpy().tobytes() for parameter in model.parameters()]

    with contextlib.ExitStack() as stack:
        address = stack.enter_context(example.local_lighthouse(min_replicas=len(groups)))
        options = {"use_async_quorum": method == "ddp", "init_sync": False, "max_retries": 0}
        replicas = []
        for replica, group in enumerate(groups):
            torch.manual_seed(0)
            model = torch.nn.Sequential(torch.nn.Linear(128, 200), torch.nn.Linear(200, 128))
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
            manager = example.local_manager(group, replica, address, model, optimizer, **options)
            replicas.append((model, optimizer, stack.enter_context(manager)))
        return on_each(run, replicas)


@pytest.mark.parametrize("method", ["ddp", "local_sgd", "diloco"])
def test_three_replicas_get_gloos_weights_from_fewer_bytes(method):
    groups = [ProcessGroupGradwire("lossless(level=2)") for _ in range(3)]
    assert train(method, groups) == train(method, [torchft.ProcessGroupGloo() for _ in groups])
    assert all(group.stats().size_fraction < 0.9 for group in groups)


@pytest.fixture
def configure():
    store, quorums = example.local_store(), []

    def configure(groups, world=None):
        quorums.append(groups)
        address = f"{example.HOST}:{store.port}/{len(quorums)}"
        on_each(lambda rank, g: g.configure(address, str(rank), rank, world or len(groups)), groups)
        return groups

    yield configure
    for groups in quorums:
        for group in groups:
            group.shutdown()


def sums(groups, elements=LARGE):
    """The distinct values of each rank's sum of ones, or None where the all-reduce failed."""

    def add(_, group):
        ones = torch.ones(elements)
        return ones.unique().item() if group.allreduce([ones], ReduceOp.SUM).wait() else None

    return on_each(add, groups)


@pytest.mark.parametrize("elements", [LARGE, SMALL])
def test_a_lost_replica_is_reported_until_the_next_quorum(configure, elements):
    *survivors, lost = groups = configure([ProcessGroupGradwire() for _ in range(3)])
    assert sums(groups, elements) == [3, 3, 3]
    futures = [g.allreduce([torch.ones(elements)], ReduceOp.SUM).get_future() for g in survivors]
    lost.abort()
    torch.futures.wait_all(futures)
    assert all(group.errored() for group in groups)
    assert sums(groups, elements) == [None] * 3
    assert sums(configure(survivors), elements) == [2, 2]
    assert not any(group.errored() for group in survivors)


def test_abort_ends_an_all_reduce_that_waits_for_a_stalled_replica(configure):
    group, _ = configure([ProcessGroupGradwire(timeout=3600) for _ in range(2)])
    work = group.allreduce([torch.ones(LARGE)], ReduceOp.SUM)
    group.abort()
    assert not work.wait()


def test_a_replica_that_never_connects_fails_only_that_quorum(configure):
    (group,) = configure([ProcessGroupGradwire(timeout=0.2)], world=2)
    assert group.errored()
    assert sums([group]) == [None]
    group.set_timeout(example.TIMEOUT)
    assert sums(configure([group])) == [1]


def test_quorums_add_up_in_the_stats_and_leave_no_threads_or_sockets(configure):
    def resources():
        gc.collect()
        return threading.active_count() + len(os.listdir("/proc/self/fd"))

    before, groups = resources(), [ProcessGroupGradwire() for _ in range(2)]
    for _ in range(3):
        assert sums(configure(groups)) == [2, 2]
    for group in groups:
        group.shutdown()
        assert group.stats().original_bytes == 3 * 4 * LARGE
    deadline = time.monotonic() + 60  # the store closes its sockets on a thread of its own
    while resources() > before:
        assert time.monotonic() < deadline
        time.sleep(0.2)


@pytest.mark.parametrize(
    ("world", "sizes", "warnings"),
    [(2, [SMALL], 2), (2, [SMALL, LARGE], 0), (2, [], 0), (1, [LARGE], 0)],
)
def test_a_group_with_peers_says_if_it_has_compressed_nothing(
    configure, caplog, world, sizes, warnings
):
    groups = configure([ProcessGroupGradwire() for _ in range(world)])
    for elements in sizes:
        assert sums(groups, elements) == [world] * world
    for group in groups:
        assert group.size() == world
        group.shutdown()
    assert caplog.text.count("has compressed nothing") == warnings


def average_on_a_device(rank, world, device, address):
    group = ProcessGroupGradwire()
    group.configure(address, str(rank), rank, world)
    for elements in (LARGE, SMALL):
        tensor = torch.full((elements,), rank + 1.0, device=device)
        work = group.allreduce([tensor], ReduceOp.SUM)
        work.get_future().wait()[0].div_(2)
        assert work.wait()
        assert {wait.thread for wait in simulation.take_waits()} <= {"gradwire-staging_0"}
        assert set(tensor.tolist()) == {1.5}
        simulation.take_waits()
    return group.stats().original_bytes


def test_a_device_tensor_receives_its_sum_without_a_wait_for_the_device():
    store = example.local_store()
    address = f"{example.HOST}:{store.port}/device"
    assert accelerator.run(average_on_a_device, 2, address) == [4 * LARGE] * 2


def test_bad_or_differing_options_raise(configure):
    for name, value in [("spec", "topk"), ("timeout", 0), ("min_bytes", 0)]:
        with pytest.raises(ArgumentError, match=name):
            ProcessGroupGradwire(**{name: value})
    with pytest.raises(ArgumentError, match="ranks differ"):
        configure([ProcessGroupGradwire(), ProcessGroupGradwire(min_bytes=1)])
