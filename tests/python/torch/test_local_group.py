"""Hierarchical reduction with ``local_group``."""

import copy
import os
import re
import time
from pathlib import Path

import gradwire
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from faults import PAYLOAD, on_segment
from gradwire.torch import ShardedOptimizer, attach
from lossy_training import Loopback, bits, loss_of, make_module, train, wrapped
from ranks import run_ranks, successes
from torch.distributed.fsdp import fully_shard
from torch.testing import assert_close


def node_of(*nodes):
    return dist.new_subgroups_by_enumeration(list(nodes))[0]


def two_nodes_act_like_two_ranks(rank, world):
    """The ranks of a node get the same batch, so that their mean is exact."""
    node, across = node_of([0, 2], [1, 3]), node_of([0, 1], [2, 3])
    page = (Path(__file__).parents[3] / "docs/guide/networks.md").read_text()
    (code,) = re.findall(r"```python\n([^`]*local_group[^`]*)```", page)
    os.environ["GROUP_RANK"] = str(rank // 2)
    exec(code, names := {"gradwire": gradwire, "model": wrapped()})
    flat = attach(model := wrapped(process_group=node), "lossless")
    for trained in (model, names["model"]):
        train(trained, rank // 2, range(2), plain=True)
    assert bits(model) == bits(names["model"])
    between = torch.tensor(names["state"].stats().between_nodes.sent_bytes)
    dist.all_reduce(between, group=across)
    assert between < 1.25 * flat.stats().sent_bytes  # the rest are headers

    spec = "lgreco(method=powersgd(matrix_rank=2),every=2)"
    state = attach(model := wrapped(), spec, local_group=node)
    train(model, rank % 2, range(2), plain=True)
    attach(resumed := copy.deepcopy(model), spec, local_group=node).load_state_dict(
        state.state_dict()
    )
    train(resumed, rank % 2, range(2, 4), plain=True)
    assert bits(resumed) == Loopback(spec, 2).train(4, plain=True)

    for options, words in [
        ({"local_group": node if rank else across}, "exactly one node"),
        ({"local_group": node if rank else None}, "ranks differ"),
        ({"local_group": node if rank else [0, 2]}, "must be the process group"),
        ({"local_group": node, "order": "gloo"}, "omit order"),
        ({"local_group": node, "nodes": [0, 1, 0, 1]}, "states the nodes too"),
    ]:
        with pytest.raises(gradwire.ArgumentError, match=words):
            attach(wrapped(), "lossless", **options)


@pytest.mark.pages
@pytest.mark.slow
def test_traffic_between_nodes_is_that_of_one_rank_each():
    successes(run_ranks(two_nodes_act_like_two_ranks, 4))


def auto_shares_the_work(rank, world):
    """As above, the ranks of a node get the same batch."""
    os.environ["GROUP_RANK"] = str(node := rank // 2)
    across = node_of([0, 2], [1, 3])

    def adam(model, steps):
        train(model, node, steps, plain=False, optimizer=torch.optim.Adam(model.parameters()))
        return bits(model)

    for spec in [
        "topk",
        "dgc(keep=0.05,defaults=plain)",
        "powersgd",
        "lgreco(method=topk,every=2)",
    ]:
        attach(flat := wrapped(process_group=across), spec)
        state = attach(model := wrapped(), spec, local_group="auto")
        assert adam(model, range(6)) == adam(flat, range(6)), spec
        assert (state.stats().sent_bytes > 0) == (rank % 2 == 0 or "lgreco" not in spec)
        resumed = copy.deepcopy(model)
        attach(resumed, spec, local_group="auto").load_state_dict(state.state_dict())
        assert adam(resumed, range(6, 8)) == adam(model, range(6, 8)), spec

    attach(flat := wrapped(process_group=across), "lossless")
    train(flat, node, range(3), plain=True)
    state = attach(model := fully_shard(make_module()), "lossless", local_group="auto")
    train(model, node, range(3), plain=True)
    assert_close([p.full_tensor() for p in model.parameters()], list(flat.parameters()))
    optimizer = ShardedOptimizer(
        torch.optim.SGD, (model := make_module()).parameters(), lr=0.1, local_group="auto"
    )
    train(model, node, range(3), plain=True, optimizer=optimizer)
    assert bits(model) == bits(flat)
    # Of four shards, a rank sends two inside its node and one sum to the other node. After a delta
    # all-gather it also passes on the two that it caches.
    for stats, inside in [(state.stats(), 2), (optimizer.stats(), 4)]:
        sent = stats.reduce_scatter.original_bytes
        assert inside * sent == pytest.approx(stats.plain_bytes, rel=0.05)

    model = wrapped(dtype=torch.float16)
    attach(model, "lossless", local_group="auto")
    (40000 * model(torch.zeros(1, 32, dtype=torch.float16))[0, 0]).backward()
    assert model.module[-1].bias.grad[0] == 40000


@pytest.mark.slow
def test_auto_gives_the_results_of_one_rank_per_node_and_resumes():
    successes(run_ranks(auto_shares_the_work, 4))


def damage_between_nodes(rank, world):
    """Rank 2 is the second party of the exchange between the nodes."""
    attach(model := wrapped(), "topk", local_group="auto", nodes=[0, 0, 1])
    train(model, rank, range(2), plain=True)

    def damage(peer, data):
        if (rank, peer) == (0, 2) and len(data) > 2 * PAYLOAD and not damaged:
            data[PAYLOAD] ^= 4
            damaged.append(peer)

    damaged = []
    on_segment(pytest.MonkeyPatch(), damage)
    with pytest.raises(RuntimeError, match="from rank 2: its checksum"):
        train(model, rank, range(1), plain=True)
    dist.barrier()


@pytest.mark.slow
def test_an_error_between_nodes_names_the_rank_and_not_its_node():
    successes(run_ranks(damage_between_nodes, 3))


def resumes_elsewhere(rank, world, folder):
    """Two nodes of two ranks save, and then the first node goes on alone."""
    state = attach(model := wrapped(), "topk", local_group="auto", nodes=[0, 0, 1, 1])
    train(model, rank, range(3), plain=True)
    dcp.save({"gradwire": state}, checkpoint_id=folder)
    dist.all_gather_object(states := [None] * world, state.state_dict())
    if rank != 1:  # The state of rank 0 serves all ranks.
        with pytest.raises(gradwire.ArgumentError, match=f"belongs to rank {rank ^ 1}, and this"):
            state.load_state_dict(states[rank ^ 1])
    group = dist.new_group([0, 1])
    if rank < 2:
        models = [wrapped(process_group=group) for _ in range(3)]
        loaded, merged, _ = (attach(model, "topk", local_group="auto") for model in models)
        dcp.load({"gradwire": loaded}, checkpoint_id=folder, process_group=group)
        merged.load_state_dict(gradwire.torch.merge_states(states[rank::2], 0, 1))
        for model in models:
            train(model, rank, range(2), plain=True)
        assert bits(models[0]) == bits(models[1]) != bits(models[2])


@pytest.mark.slow
def test_auto_resumes_on_fewer_nodes_and_only_its_own_state(tmp_path):
    successes(run_ranks(resumes_elsewhere, 4, tmp_path))


def returns_early(rank, world, spec):
    """The first layer's backward waits for the last one's mean."""
    state = attach(model := wrapped(0.0001), spec, local_group="auto", nodes=[0, 0, 1, 1])
    train(model, rank, range(2), plain=True)
    before, returned = state.stats().buckets, []

    def wait(_):
        deadline = time.monotonic() + 60
        while state.stats().buckets == before and time.monotonic() < deadline:
            time.sleep(0.01)
        returned.append(state.stats().buckets > before)

    model.module[0].weight.register_hook(wait)
    train(model, rank, range(1), plain=True)
    assert returned == [True]


@pytest.mark.parametrize("spec", ["lossless", "topk"])
def test_means_return_during_the_backward_pass(spec):
    successes(run_ranks(returns_early, 4, spec))


def uneven_nodes(rank, world):
    def run(model):
        with model.join(divide_by_initial_world_size=False):
            train(model, rank, range(8 if rank else 2), plain=True)
        return model.state_dict()

    node, wanted = node_of([0, 1], [2]), run(wrapped())
    for spec, group in [
        ("none", dist.group.WORLD),
        ("auto", node),
        ("auto(method=topk(keep=1))", node),
    ]:
        state = attach(model := wrapped(), spec, local_group=group)
        assert_close(run(model), wanted)

    state = attach(model := wrapped(), "topk", local_group=node)
    with pytest.raises(RuntimeError, match="of the gradient is"):
        (loss_of(model, rank, 0) / (rank - 1)).backward()
    state.reset()
    train(model, rank, range(2), plain=True)
    dist.barrier()
    if rank == 1:
        os._exit(1)
    with pytest.raises(RuntimeError, match="has died"):
        train(model, rank, range(1), plain=True)
    return bits(model)


@pytest.mark.slow
def test_uneven_nodes_give_the_mean_and_fail_together():
    first, last = successes(run_ranks(uneven_nodes, 3)[::2])
    assert first == last
