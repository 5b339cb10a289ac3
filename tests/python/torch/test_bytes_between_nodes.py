"""On two nodes of two ranks, ``size_fraction`` agrees with the sockets that connect the nodes."""

import os
from functools import partial

import gradwire.torch
import pytest
import torch
import torch.distributed as dist
from gradwire.integrations._attachment import Attachment
from gradwire.torch import DiLoCo, GossipOptimizer, ShardedOptimizer, attach
from ranks import run_ranks, successes
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.nn.parallel import DistributedDataParallel

from testbed.links import socket_bytes_by_connection

WORLD, WIDTH, STEPS = 4, 512, 2
MODEL_BYTES = 2 * 4 * WIDTH**2
#: A ring leaves each node once, and carries three quarters of a tensor in each of its two phases.
RING_BYTES = 2 * 2 * MODEL_BYTES * 3 // 4
#: Barriers and the messages that end a step take less than this, on all ranks together.
CONTROL_BYTES = 8000
DGC = "dgc(warmup=0)"


def bytes_between_nodes():
    """Return what all ranks' sockets have sent to the other node."""
    dist.barrier()
    ranks = [None] * WORLD
    dist.all_gather_object(ranks, socket_bytes_by_connection())
    first, second = ranks[0] | ranks[1], ranks[2] | ranks[3]
    return sum(sent + second[b, a] for (a, b), sent in first.items() if (b, a) in second)


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(2)))


def sgd(model):
    return torch.optim.SGD(model.parameters(), 0.01)


def train(model, optimizer):
    x = torch.randn(8, WIDTH)
    (model(x) - x).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def attached(model, spec, **options):
    state = attach(model, spec, optimizer=(optimizer := sgd(model)), **options)
    return partial(train, model, optimizer), state


def ddp(spec, **options):
    return attached(DistributedDataParallel(make_model()), spec, **options)


def fsdp2(spec):
    return attached(
        fully_shard(
            make_model(), mesh=init_device_mesh("cpu", (WORLD,), mesh_dim_names=("shard",))
        ),
        spec,
    )


def hsdp(spec):
    return attached(
        fully_shard(
            make_model(), mesh=init_device_mesh("cpu", (2, 2), mesh_dim_names=("node", "shard"))
        ),
        spec,
    )


def fsdp1(spec):
    return attached(FullyShardedDataParallel(make_model(), device_id=torch.device("cpu")), spec)


def with_optimizer(make, spec):
    optimizer = make(model := make_model(), spec)
    return partial(train, model, optimizer), optimizer


def sharded_optimizer(model, spec):
    return ShardedOptimizer(torch.optim.SGD, model.parameters(), spec=spec, lr=0.01)


def diloco(model, spec):
    return DiLoCo(model, sgd(model), sync_every=1, spec=spec)


def gossip(model, spec):
    return GossipOptimizer(sgd(model), spec=spec)


#: Each front end has its specs, and the bytes that plain training sends between the nodes.
FRONT_ENDS = {
    "ddp": (ddp, ["none", "bf16", "lossless", "bf16+lossless", DGC, "blockwise"], RING_BYTES),
    "local_group": (partial(ddp, local_group="auto"), ["lossless", DGC, "qsgd"], RING_BYTES),
    "fsdp2": (fsdp2, ["lossless", DGC, "qsgd", "blockwise"], RING_BYTES),
    "hsdp": (hsdp, ["none", "lossless", DGC, "qsgd", "blockwise"], 2 * MODEL_BYTES),
    "fsdp1": (fsdp1, ["lossless"], RING_BYTES),
    "zero": (partial(with_optimizer, sharded_optimizer), ["none", "lossless", DGC], RING_BYTES),
    "diloco": (partial(with_optimizer, diloco), ["none", "lossless", "qsgd"], RING_BYTES),
    "gossip": (partial(with_optimizer, gossip), ["choco+qsgd"], RING_BYTES),
}


def check_counts(step, stats, plain_bytes, case):
    """The first two steps also compare layouts and rebuild DDP's buckets."""

    def counts():
        between = stats().between_nodes
        dist.all_reduce(totals := torch.tensor([between.sent_bytes, between.ring_bytes]))
        return torch.cat([totals, torch.tensor([bytes_between_nodes()])])

    torch.manual_seed(1 + dist.get_rank())
    step(), step()
    # Counting sends bytes too, which the second difference shows.
    before, start = counts(), counts()
    for _ in range(STEPS):
        step()
    sent, ring, counted = ((counts() - start - (start - before)) / STEPS).tolist()
    assert ring == plain_bytes, case
    assert abs(counted - sent) < CONTROL_BYTES + 0.003 * sent, (case, counted, sent)
    assert stats().size_fraction == stats().between_nodes.size_fraction, case


def check_front_end(rank, world, name):
    os.environ["GRADWIRE_NODE"] = str(rank // 2)
    make, specs, plain_bytes = FRONT_ENDS[name]
    for spec in specs:
        step, state = make(spec)
        check_counts(step, state.stats, plain_bytes, (name, spec))
        state.close()


@pytest.mark.slow
@pytest.mark.parametrize("name", FRONT_ENDS)
def test_the_fraction_is_the_share_of_plain_trainings_bytes_that_leaves_a_node(name):
    successes(run_ranks(check_front_end, WORLD, name))


def check_backend(rank, world):
    os.environ["GRADWIRE_NODE"] = str(rank // 2)
    gradwire.torch.register_backend()
    group = dist.new_group(backend="gradwire")
    elements = MODEL_BYTES // 4

    def step():
        dist.all_reduce(torch.randn(elements), group=group)
        dist.all_reduce(torch.ones(elements, dtype=torch.int32), group=group)  # It stays plain.
        dist.all_to_all_single(torch.empty(elements), torch.randn(elements), group=group)

    # In the all-to-all, half of each rank's values go to the other node.
    plain_bytes = 2 * RING_BYTES + WORLD * MODEL_BYTES // 2
    check_counts(step, partial(gradwire.torch.stats, group), plain_bytes, "backend")


@pytest.mark.slow
def test_the_backend_counts_plain_collectives_and_messages_between_nodes():
    successes(run_ranks(check_backend, WORLD))


def check_metric(rank, world):
    os.environ["GRADWIRE_NODE"] = str(rank // 2)
    model = DistributedDataParallel(make_model())
    attachment, optimizer = Attachment("qsgd", {"local_group": "auto"}), sgd(model)
    attachment.attach(model)
    for _ in range(2):
        train(model, optimizer)
    attachment.metrics()
    before = bytes_between_nodes()
    train(model, optimizer)
    counted, metrics = bytes_between_nodes() - before, attachment.metrics()
    # Each rank codes one of the two layers. The counted bytes include the counting's own.
    assert metrics["gradwire/sent_bytes"] == pytest.approx(counted / WORLD, rel=0.03)
    assert metrics["gradwire/size_fraction"] == pytest.approx(counted / RING_BYTES, rel=0.03)


@pytest.mark.slow
def test_the_integrations_log_what_leaves_a_node():
    successes(run_ranks(check_metric, WORLD))
