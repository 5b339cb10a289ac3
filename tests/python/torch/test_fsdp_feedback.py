"""Error feedback under FSDP2 without replicas trains as DDP does with one residual per node."""

import copy
import logging
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from gradwire import ArgumentError, _core
from gradwire.torch import Rule, attach
from gradwire.torch._config.support import is_supported
from gradwire.torch._lossy import local_group
from ranks import run_ranks, successes
from sharded_training import (
    ADAM,
    SGD,
    Model,
    check_overflow,
    data_parallel,
    loss_of,
    mesh_of,
    prepared,
    shard,
    train,
    weights,
)
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard

from testbed.specs import spec_of

NODES = [0, 0, 1, 1]
TOPK = "topk(values=f32)"


def both(spec, kind, nodes=NODES):
    """Return DDP's set-up and FSDP2's."""
    by_node = "auto" if len(set(nodes)) < len(nodes) else None
    return (
        prepared(data_parallel(), spec, kind, nodes=nodes, local_group=by_node),
        prepared(shard(Model(), mesh_of(len(nodes))), spec, kind, nodes=nodes),
    )


def check_like_ddp(rank, world, nodes):
    for spec, kind in [("topk", ADAM), ("dgc(warmup=2)", SGD), ("powersgd", ADAM)]:
        expected, found = (train(*run[:2], range(5)) for run in both(spec, kind, nodes))
        assert torch.equal(found, expected), spec


@pytest.mark.parametrize(
    "nodes",
    [[0, 1], *(pytest.param(n, marks=pytest.mark.slow) for n in ([0, 0], [0, 1, 0], NODES))],
)
@pytest.mark.exhaustive(except_for=["nodes0", "nodes1"])
def test_the_weights_are_those_of_ddp(nodes):
    successes(run_ranks(check_like_ddp, len(nodes), nodes))


def check_every_method(rank, world):
    with_state = [name for name, _ in _core.specs() if _core.describe_spec(name).state == "tensor"]
    for spec in (spec_of(s) for s in with_state if is_supported(s, "FSDP2")):
        model, optimizer, state = prepared(shard(Model(), mesh_of(world)), spec, SGD, nodes=NODES)
        before = weights(model)
        moved = train(model, optimizer, range(2)) - before
        assert 0 < moved.norm() < before.norm(), spec
        state.close()


@pytest.mark.slow
def test_every_method_with_residuals_trains_on_nodes_of_two_ranks():
    successes(run_ranks(check_every_method, 4))


def check_columns(rank, world):
    model = Model(128)
    fully_shard(model, mesh=mesh_of(world), shard_placement_fn=lambda p: Shard(p.ndim - 1))
    ddp = torch.nn.parallel.DistributedDataParallel(Model(128), find_unused_parameters=True)
    found, expected = (
        train(*prepared(m, "powersgd", nodes=[0, 1])[:2], range(3)) for m in (model, ddp)
    )
    assert torch.equal(found, expected)


@pytest.mark.slow
def test_parameters_may_be_sharded_by_column():
    successes(run_ranks(check_columns, 2))


def with_a_clipped_spike(model, optimizer, _state):
    for step in range(8):
        optimizer.zero_grad()
        (loss_of(model, step) * (1e4 if step == 4 else 1)).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 2.0)
        optimizer.step()
    return weights(model)


def check_loops(rank, world):
    # DDP subtracts the earlier mean from its bucket, and sums a norm in another order. Both round.
    for spec in (
        "dgc(keep=0.5,defaults=plain)",
        "dgc(keep=0.0001,defaults=plain)",
    ):  # The second leaves most shards zero.
        expected, found = (train(*run[:2], range(2), 2) for run in both(spec, SGD))
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-6)
    expected, found = (with_a_clipped_spike(*run) for run in both(TOPK, SGD))
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)
    ddp, sharded = both(TOPK, ADAM)
    assert torch.equal(check_overflow(*sharded), train(*ddp[:2], range(4)))


@pytest.mark.slow
def test_accumulation_clipping_and_an_overflow_leave_the_residuals_right():
    successes(run_ranks(check_loops, 4))


def check_checkpoints(rank, world, folder):
    def start(mesh, source=None):
        run = prepared(shard(Model(), mesh), TOPK, (torch.optim.SGD, {"lr": 0.05}), nodes=NODES)
        if source:
            dcp.load({"model": run[0], "gradwire": run[2]}, checkpoint_id=folder / source)
        return run

    model, optimizer, state = start(mesh_of(world))
    train(model, optimizer, range(2))
    dcp.save({"model": model, "gradwire": state}, checkpoint_id=folder / "flat")
    expected = train(model, optimizer, range(2, 4))
    assert torch.equal(train(*start(mesh_of(world), "flat")[:2], range(2, 4)), expected)

    hybrid, _, hybrid_state = start(mesh_of(2, 2), "flat")
    dcp.save({"model": hybrid, "gradwire": hybrid_state}, checkpoint_id=folder / "hybrid")
    assert torch.equal(train(*start(mesh_of(world), "hybrid")[:2], range(2, 4)), expected)

    (lossy,) = state._lossy_states()
    return lossy.means.state.saved_size / len(expected)


@pytest.mark.slow
def test_a_node_has_one_residual_which_resumes_also_through_another_mesh(tmp_path):
    bytes_per_parameter = successes(run_ranks(check_checkpoints, 4, tmp_path))
    assert sum(bytes_per_parameter[:2]) == pytest.approx(4, abs=0.2)
    assert max(bytes_per_parameter) < 2.5


def check_slices(rank, world, folder):
    def start(least, source=None):
        with mock.patch.object(local_group, "_LEAST_SLICED", least):
            model = shard(Model(), mesh_of(world))
            run = prepared(
                model, "dgc(keep=0.01,values=f32,mask=false,defaults=plain)", SGD, nodes=NODES
            )
        if source and source != "hybrid":
            train(*run[:2], range(1))  # The state then has tensors of other shapes.
        if source:
            dcp.load({"model": run[0], "gradwire": run[2]}, checkpoint_id=folder / source)
            run[1].load_state_dict(copy.deepcopy(momentum))
        return run

    def saved_bytes(state):
        return state._lossy_states()[0].means.state.saved_size

    found, sizes = [], []
    for least in (2**20, 1000):
        model, optimizer, state = start(least)
        train(model, optimizer, range(2))
        dcp.save({"model": model, "gradwire": state}, checkpoint_id=folder / str(least))
        momentum = copy.deepcopy(optimizer.state_dict())
        found.append(train(model, optimizer, range(2, 4)))
        sizes.append(saved_bytes(state))
    for least, source in [(1000, "1000"), (1000, str(2**20)), (2**20, "1000")]:
        found.append(train(*start(least, source)[:2], range(2, 4)))
    hybrid = prepared(shard(Model(), mesh_of(2, 2)), state.options.spec.text, SGD, nodes=NODES)
    dcp.load({"model": hybrid[0], "gradwire": hybrid[2]}, checkpoint_id=folder / "1000")
    dcp.save({"model": hybrid[0], "gradwire": hybrid[2]}, checkpoint_id=folder / "hybrid")
    found.append(train(*start(1000, "hybrid")[:2], range(2, 4)))
    differences = [float((one - found[0]).abs().max()) for one in found]
    assert not any(differences), differences
    return sizes


@pytest.mark.slow
def test_large_parameters_are_sliced_with_the_same_weights_and_checkpoints_resume(tmp_path):
    whole, sliced = zip(*successes(run_ranks(check_slices, 4, tmp_path))[:2], strict=True)
    assert max(whole) > 1.3 * min(whole)
    assert max(sliced) < 1.05 * min(sliced)


def check_adam(rank, world):
    model, optimizer, state = prepared(data_parallel(), "dgc(keep=0.01,defaults=plain)", ADAM)
    train(model, optimizer, range(1))
    arrays = state._lossy_states()[0].means.state
    return [len(arrays.array("first.weight", kind)) for kind in _core.LossyArray]


def test_dgc_keeps_no_momentum_under_adam():
    assert successes(run_ranks(check_adam, 2)) == [[96 * 131, 0, 0, 0]] * 2


def check_memory(rank, world):
    model = shard(Model(1000), mesh_of(world))
    with mock.patch.object(_core, "available_memory", return_value=10**6 if rank else 10**12):
        with pytest.raises(ArgumentError, match=r"needs 8\.8 MB of host memory.*1\.0 MB are"):
            attach(model, "dgc")
        adam = torch.optim.AdamW(model.parameters())
        with pytest.raises(ArgumentError, match=r"needs 4\.4 MB"):
            attach(model, "dgc", optimizer=adam)
        with pytest.raises(ArgumentError, match=r"needs 8\.8 MB"):
            attach(model, "dgc", optimizer=adam, scaler=torch.amp.GradScaler("cpu"))
        attach(model, "dgc", rules=[Rule("second.*", spec="qsgd")]).close()
    for available, expected in [(8 * 10**6, ["takes %.1f MB more for a while"]), (9 * 10**6, [])]:
        with (
            mock.patch.object(_core, "available_memory", return_value=available),
            mock.patch.object(logging.getLogger("gradwire.torch"), "warning") as warning,
        ):
            attach(model, "topk").close()
        assert [call.args[0][-30:] for call in warning.call_args_list] == expected
    dist.barrier()


@pytest.mark.slow
def test_residuals_that_do_not_fit_are_refused_on_all_ranks():
    successes(run_ranks(check_memory, 2))
