"""``size_fraction`` divides by the same dense bytes for every lossy method."""

import pytest
import torch
import torch.distributed as dist
from gradwire.torch import DiLoCo, GossipOptimizer, Rule, ShardedOptimizer, attach
from ranks import run_ranks, successes
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from testbed.links import open_socket_bytes
from testbed.specs import lossy_specs

WORLD, WIDTH, STEPS = 4, 256, 2
MODEL_BYTES = 2 * 4 * WIDTH**2
#: A rank sends all shards but its own, once to their owners and once as sums.
ALL_REDUCE_BYTES = 2 * MODEL_BYTES * (WORLD - 1) // WORLD

#: `delta_dnn` is for files, `optimus` for messages between pipeline stages, and `choco` for gossip.
METHODS = sorted(set(lossy_specs()) - {"delta_dnn", "optimus", "choco"})
VARIANTS = [
    *(f"{name}(way={way})" for name in ("topk", "qsgd") for way in ("gather", "two_shot")),
    *("dgc(warmup=0)", "topk(start=2)", "randomk(way=gather)", "blockwise"),
    *("lgc(start=0,learn=1)", "lgreco(every=1)"),
]
#: These scatter or gather, sum factors, and choose between gathering and two shots.
KINDS = ["qsgd", "qsgd(feedback=true,way=gather)", "powersgd", "topk"]


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(2)))


def attached(model, spec, **options):
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    return model, optimizer, attach(model, spec, optimizer=optimizer, **options)


def ddp(spec, **options):
    return attached(DistributedDataParallel(make_model()), spec, **options)


def ddp_with_a_rule(spec):
    return ddp("powersgd", rules=[Rule("0.*", spec=spec)])


def fsdp(spec):
    """With one node, no lossy gradient would leave a rank."""
    mesh = init_device_mesh("cpu", (WORLD,), mesh_dim_names=("shard",))
    return attached(fully_shard(make_model(), mesh=mesh), spec, nodes=range(WORLD))


def sharded_optimizer(spec):
    model = make_model()
    optimizer = ShardedOptimizer(torch.optim.SGD, model.parameters(), spec=spec, lr=0.01)
    return model, optimizer, optimizer


def diloco(spec):
    model = make_model()
    optimizer = DiLoCo(model, torch.optim.SGD(model.parameters(), 0.01), sync_every=1, spec=spec)
    return model, optimizer, optimizer


def gossip(spec):
    model = make_model()
    optimizer = GossipOptimizer(torch.optim.SGD(model.parameters(), 0.01), spec=spec)
    return model, optimizer, optimizer


def train(model, optimizer, steps):
    for x in torch.randn(steps, 8, WIDTH):
        (model(x) - x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()


def measure(model, optimizer, state):
    """Return the last statistics, and the mean original, sent and socket bytes of a later step.

    The first two steps also compare layouts and rebuild DDP's buckets.
    """

    def counts():
        dist.barrier()
        stats = state.stats()
        return torch.tensor([stats.original_bytes, stats.sent_bytes, open_socket_bytes()])

    torch.manual_seed(1 + dist.get_rank())
    train(model, optimizer, 2)
    before = counts()
    train(model, optimizer, STEPS)
    dist.all_reduce(totals := counts() - before)
    stats = state.stats()
    state.close()
    return stats, *(total / (WORLD * STEPS) for total in totals.tolist())


def check_fractions(rank, world, front_end, specs):
    for spec in specs:
        stats, original, sent, counted = measure(*globals()[front_end](spec))
        assert original == ALL_REDUCE_BYTES, spec
        assert stats.size_fraction == stats.sent_bytes / (2 + STEPS) / ALL_REDUCE_BYTES, spec
        if stats.groups:
            assert sum(g.original_bytes for g in stats.groups.values()) == stats.original_bytes
        # The sockets also carry the barrier and the messages that end a step.
        assert 0 <= counted - sent < 2000, (spec, counted, sent)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("front_end", "specs"),
    [
        pytest.param("ddp", METHODS + VARIANTS, id="ddp"),
        *(
            pytest.param(name, KINDS, id=name)
            for name in ("ddp_with_a_rule", "fsdp", "sharded_optimizer", "diloco")
        ),
    ],
)
def test_the_fraction_is_the_sockets_bytes_over_those_of_a_dense_all_reduce(front_end, specs):
    successes(run_ranks(check_fractions, WORLD, front_end, specs))


def check_gossip(rank, world):
    for spec, neighbors in [("choco+topk", 2), ("choco+qsgd", 2), ("choco(topology=complete)", 3)]:
        _, original, sent, counted = measure(*gossip(spec))
        assert original == neighbors * MODEL_BYTES, spec
        assert 0 <= counted - sent < 2000, (spec, counted, sent)


@pytest.mark.slow
def test_gossip_is_compared_with_dense_messages_to_the_same_neighbors():
    successes(run_ranks(check_gossip, WORLD))


def check_nodes(rank, world):
    for spec in KINDS:
        stats, original, _, _ = measure(*ddp(spec, nodes=[0, 0, 1, 1], local_group="auto"))
        # Between two nodes, each sends the model's bytes once, and its two ranks share that.
        assert original == MODEL_BYTES / 2, spec
    for spec in KINDS:
        stats, *_ = measure(*fsdp(spec))
        assert stats.between_nodes.ring_bytes == (2 + STEPS) * ALL_REDUCE_BYTES, spec


@pytest.mark.slow
def test_traffic_between_nodes_is_compared_with_the_same_bytes_for_all_methods():
    successes(run_ranks(check_nodes, WORLD))


def check_float16(rank, world):
    for loss_scale in (None, 64.0):
        model, _, state = attached(DistributedDataParallel(make_model().half()), "qsgd")
        if loss_scale:
            state.set_loss_scale(loss_scale)
        model(torch.randn(8, WIDTH).half()).float().square().mean().backward()
        stats = state.stats()
        assert stats.original_bytes == MODEL_BYTES // 2 * 2 * (world - 1) // world, loss_scale
        assert sum(group.original_bytes for group in stats.groups.values()) == stats.original_bytes


def test_float16_gradients_count_two_bytes_although_a_loss_scale_widens_them():
    successes(run_ranks(check_float16, 2))
