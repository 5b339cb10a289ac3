"""All ranks may load the state that rank 0 has saved, and their replicas stay identical."""

import contextlib
import unittest

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from gradwire import ArgumentError
from gradwire.torch import GossipOptimizer, attach
from lossy_training import bits, make_module, sgd, train, wrapped
from ranks import run_ranks, successes
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

pytestmark = pytest.mark.timeout(300)

PAIRS = [0, 0, 1, 1]
#: It compresses matrices on both ranks of a node, and needs the same warm starts on all nodes.
LOW_RANK = "acpsgd(matrix_rank=2,defaults=plain)"


def gathered(value):
    dist.all_gather_object(values := [None] * dist.get_world_size(), value)
    return values


@contextlib.contextmanager
def warning_if(is_expected):
    case = unittest.TestCase()
    with (case.assertLogs if is_expected else case.assertNoLogs)("gradwire", "WARNING") as logs:
        yield
    if is_expected:
        (line,) = logs.output
        assert "that rank 0 saved" in line or "have not loaded their own states" in line


def start(layout, spec):
    """layout: the shape of FSDP2's mesh, or DDP's nodes, or None for residuals by rank."""
    if isinstance(layout, tuple):
        mesh = init_device_mesh("cpu", layout, mesh_dim_names=tuple("ab")[: len(layout)])
        model = fully_shard(make_module(), mesh=mesh)
        return model, attach(model, spec, nodes=PAIRS)
    model = wrapped()
    return model, attach(model, spec, nodes=layout, local_group=layout and "auto")


def assert_continues(model, state):
    train(model, dist.get_rank(), range(3, 6), plain=True)
    assert [lossy.means.state.step for lossy in state._lossy_states()] == [6]
    whole = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]
    first, *others = gathered(torch.cat([p.detach().flatten() for p in whole]))
    assert all(torch.equal(first, other) for other in others)


def saved_states(layout, spec):
    model, state = start(layout, spec)
    train(model, dist.get_rank(), range(3), plain=True)
    return gathered(state.state_dict())


def check_layouts(rank, world, saved_on, loaded_on):
    for spec in ("dgc(keep=0.1,momentum=0.9,defaults=plain)", "onebit", LOW_RANK):
        first = saved_states(saved_on, spec)[0]
        for layout in [saved_on, *loaded_on]:
            model, state = start(layout, spec)
            with warning_if(rank > 0 or layout != saved_on):
                state.load_state_dict(first)
                assert_continues(model, state)
            state.close()


@pytest.mark.slow
def test_ddp_continues_from_the_state_of_rank_0():
    successes(run_ranks(check_layouts, 2, None, []))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("saved_on", "loaded_on"),
    [(None, [PAIRS]), (PAIRS, [[0, 0, 0, 1]]), ((2, 2), [(4, 1)]), ((4,), [(2, 2)])],
)
@pytest.mark.exhaustive(except_for=["None-loaded_on0", "saved_on3-loaded_on3"])
def test_it_serves_on_the_same_and_on_other_nodes_and_meshes(saved_on, loaded_on):
    successes(run_ranks(check_layouts, 4, saved_on, loaded_on))


def check_other_world(rank, world):
    group, _ = dist.new_subgroups(2)
    for old_nodes, layout in [(None, None), ([0, 1, 0, 1], PAIRS), (PAIRS, PAIRS)]:
        model = wrapped(process_group=group)
        state = attach(model, "dgc", nodes=old_nodes, local_group=old_nodes and "auto")
        train(model, rank, range(3), plain=True)
        first = gathered(state.state_dict())[0]
        model, state = start(layout, "dgc")
        with warning_if(rank > 0 or old_nodes != [0, 1, 0, 1]):
            state.load_state_dict(first)
        assert_continues(model, state)


@pytest.mark.slow
def test_it_serves_at_another_world_size():
    successes(run_ranks(check_other_world, 4))


def check_more_nodes(rank, world, folder):
    group, _ = dist.new_subgroups(2)
    if rank < 2:
        model = wrapped(process_group=group)
        state = attach(model, LOW_RANK, nodes=PAIRS, local_group="auto")
        train(model, rank, range(3), plain=True)
        dcp.save({"gradwire": state}, checkpoint_id=folder, process_group=group)
    dist.barrier()
    model, state = start(PAIRS, LOW_RANK)
    with warning_if(False):
        dcp.load({"gradwire": state}, checkpoint_id=folder)
    assert_continues(model, state)


@pytest.mark.slow
def test_a_new_node_gets_the_state_of_its_own_parameters_from_a_distributed_checkpoint(tmp_path):
    successes(run_ranks(check_more_nodes, 4, tmp_path))


def check_tensor_parallelism(rank, world):
    from torch.distributed.tensor import parallel

    mesh = dist.init_device_mesh("cpu", (2, 1, 2), mesh_dim_names=("a", "b", "tensor"))
    first = None
    for _ in range(2):
        plan = {"3": parallel.ColwiseParallel(), "5": parallel.RowwiseParallel()}
        model = parallel.parallelize_module(make_module(), mesh["tensor"], plan)
        state = attach(fully_shard(model, mesh=mesh["a", "b"]), LOW_RANK)
        if first is not None:
            with warning_if(rank > 0):
                state.load_state_dict(first)
        train(model, rank // 2, range(3), plain=True)
        first = gathered(state.state_dict())[0]
        copies = gathered(model[0].weight.to_local().detach())
        assert all(torch.equal(copy, copies[0]) for copy in copies)


@pytest.mark.slow
def test_parameters_that_tensor_parallelism_replicates_stay_identical():
    successes(run_ranks(check_tensor_parallelism, 4))


def check_mixed(rank, world):
    for layout in (None, PAIRS):
        states = saved_states(layout, "dgc")
        model, state = start(layout, "dgc")
        if rank != 1:
            with pytest.raises(ArgumentError, match=r"belongs to rank 1.*rank 0's on all ranks"):
                state.load_state_dict(states[1])
        state.load_state_dict(states[rank % 3])
        assert_continues(model, state)


@pytest.mark.slow
def test_other_states_are_refused_and_a_mixture_leaves_the_replicas_identical():
    successes(run_ranks(check_mixed, 4))


def check_gossip(rank, world):
    optimizer = GossipOptimizer(sgd(model := make_module(), plain=False))
    train(model, rank, range(3), plain=False, optimizer=optimizer)
    first, weights = gathered((optimizer.state_dict(), bits(model)))[0]
    optimizer = GossipOptimizer(sgd(model := make_module(), plain=False))
    with warning_if(rank > 0):
        optimizer.load_state_dict(first)
    assert bits(model) == weights
    train(model, rank, range(3, 5), plain=False, optimizer=optimizer)
    assert optimizer._replica.gossip.rounds == 5


def test_gossip_continues_from_the_parameters_of_rank_0():
    successes(run_ranks(check_gossip, 2))
