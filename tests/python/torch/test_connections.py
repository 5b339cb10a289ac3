"""Several connections between two ranks: the same results, their number, and their failures."""

import math
import os
import random
import threading
from datetime import timedelta

import numpy as np
import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

import gradwire  # noqa: E402
from faults import break_connection  # noqa: E402
from gradwire.torch import DiLoCo, GossipOptimizer, ShardedOptimizer, attach, register_backend  # noqa: E402
from gradwire.torch._comm import stripes  # noqa: E402
from gradwire.torch._comm.connection_count import ConnectionCount, ConnectionPlan  # noqa: E402
from gradwire.torch._comm.peers import Peers  # noqa: E402
from ranks import run_ranks, successes  # noqa: E402
from torch import distributed as dist  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

TIMEOUT = timedelta(seconds=100)


class Sender:
    """Keeps a simulated link busy, whose throughput depends on the number of connections."""

    def __init__(self, plan):
        self.count, self._now, self._random = ConnectionCount(plan), 0.0, random.Random(0)

    def share_of(self, wanted, throughput, seconds=400, is_limited=True):
        """The share of the time in which the wanted number is in use."""
        counts = []
        for _ in range(4 * seconds):
            self._now += 0.25
            size = throughput(self.count.in_use) * 1e6 * self._random.uniform(0.95, 1.05)
            self.count.record(int(size), self._now, is_limited=is_limited)
            counts.append(self.count.in_use)
        return counts.count(wanted) / len(counts)


def test_the_number_of_connections_follows_the_link_as_it_changes():
    sender = Sender(ConnectionPlan(32, 4, 1.0))
    assert sender.share_of(4, lambda n: 32) > 0.9
    assert sender.share_of(32, lambda n: n) > 0.9  # packets get lost
    assert sender.share_of(2, lambda n: 64 / (1 + abs(math.log2(n / 2)))) > 0.9  # a short queue


def test_the_number_stays_if_it_is_fixed_or_nothing_waits_for_a_connection():
    assert Sender(ConnectionPlan(8, 8)).share_of(8, lambda n: 1 / n) == 1
    assert Sender(ConnectionPlan(8, 2, 1.0)).share_of(2, lambda n: n, is_limited=False) == 1


def check_stream(rank, world):
    peers = Peers(None, None)
    open_files = len(os.listdir("/dev/fd"))
    link = stripes.Stripes(peers, 1 - rank, 0, ConnectionPlan(5, 5))
    sizes = [1, 2**14, 2**14 + 1, 3_000_001, 7, 2**18, 100_000] * 3

    def messages(sender):
        generator = np.random.default_rng(sender)
        return [generator.integers(256, size=size, dtype=np.uint8) for size in sizes]

    for in_use in (5, 1, 3):
        link.count.in_use = in_use
        sends = [link.send(message) for message in messages(rank)]
        for expected in messages(1 - rank):
            buffer = np.zeros(len(expected) + 9, np.uint8)
            link.receive(buffer).wait(TIMEOUT)
            np.testing.assert_array_equal(buffer, np.pad(expected, (0, 9)))
        for send in sends:
            send.wait(TIMEOUT)
    link.send(np.ones(10, np.uint8)).wait(TIMEOUT)
    with pytest.raises(RuntimeError, match="exceeds its receive buffer"):
        link.receive(np.zeros(9, np.uint8)).wait(TIMEOUT)
    dist.barrier()
    link.close()
    assert not [thread for thread in threading.enumerate() if thread.name == "gradwire-link"]
    assert len(os.listdir("/dev/fd")) <= open_files  # one of the start may have closed late


def test_messages_arrive_whole_and_in_order_over_any_number_of_connections():
    successes(run_ranks(check_stream, 2))


def replicated(**options):
    torch.manual_seed(0)
    model = DistributedDataParallel(torch.nn.Linear(400, 400))
    if options:
        attach(model, **options)
    return model


def gradient(model, rank):
    model.zero_grad()
    batch = torch.randn(8, 400, generator=torch.Generator().manual_seed(rank))
    model(batch).square().sum().backward()
    return model.module.weight.grad


def check_results(rank, world):
    expected = gradient(replicated(), rank)
    for nodes in ([0, 1, 2], [0, 0, 1]):
        model = replicated(spec="lossless", nodes=nodes, connections=3)
        assert torch.equal(gradient(model, rank), expected)
    one, three = (replicated(spec="qsgd", nodes=[0, 1, 2], connections=n) for n in (1, 3))
    assert torch.equal(gradient(one, rank), gradient(three, rank))


def test_results_do_not_depend_on_the_connections():
    successes(run_ranks(check_results, 3))


def check_front_ends(rank, world):
    os.environ["GRADWIRE_NODE"] = str(rank)
    plans, create = [], stripes.Stripes.__init__
    stripes.Stripes.__init__ = lambda *arguments: plans.append(arguments[-1]) or create(*arguments)

    def sgd(model):
        return torch.optim.SGD(model.parameters(), lr=0.1)

    def fsdp(model, **options):
        attach(fully_shard(model), "lossless", **options)
        return sgd(model)

    def backend(model, **options):
        register_backend(min_bytes=1, **options)
        dist.all_reduce(torch.ones(100), group=dist.new_group(backend="gradwire"))
        return sgd(model)

    for make in (
        lambda model, **options: ShardedOptimizer(torch.optim.SGD, model.parameters(), **options),
        lambda model, **options: DiLoCo(model, sgd(model), 1, **options),
        lambda model, **options: GossipOptimizer(sgd(model), **options),
        fsdp,
        backend,
    ):
        plans.clear()
        optimizer = make(model := torch.nn.Linear(64, 64), connections=2)
        model(torch.ones(64)).sum().backward()
        optimizer.step()
        assert set(plans) == {ConnectionPlan(2, 2)}
        dist.barrier()
    for wrong in (0, 129, True, "auto"):
        with pytest.raises(gradwire.ArgumentError, match="connections must be 1 to 128"):
            replicated(spec="lossless", connections=wrong)
    with pytest.raises(gradwire.ArgumentError, match="connections 2"):
        replicated(spec="lossless", connections=2 + rank)


def test_front_ends_take_the_number_of_connections_and_check_it():
    successes(run_ranks(check_front_ends, 2))


def check_broken(rank, world, direction):
    model = replicated(spec="lossless", nodes=range(world), connections=3, timeout=60)
    gradient(model, rank)  # DDP then rebuilds its buckets, which changes the order of summation
    expected = gradient(model, rank).clone()

    def train(steps=200):
        for _ in range(steps):
            assert torch.equal(gradient(model, rank), expected)

    if rank == 1:
        break_connection(direction, lambda: train(3))
    with pytest.raises(RuntimeError, match="connection to rank") as caught:
        train()
    assert "no progress" not in str(caught.value)


@pytest.mark.parametrize("direction", ["in", "out"])
def test_one_broken_connection_of_several_is_an_error_on_all_ranks(direction):
    successes(run_ranks(check_broken, 3, direction))
