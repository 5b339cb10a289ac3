"""Saving or loading a lossy state takes no more memory than one copy of it."""

import copy
import io
import pickle
import sys

import gradwire
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from gradwire.torch import ShardedOptimizer, attach
from ranks import run_ranks, successes
from torch.nn.parallel import DistributedDataParallel

from testbed.resident_memory import peak_growth

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")

SIDE = 3072  # one tensor, the worst case; its 36 MiB are above what malloc ever keeps
STATE_BYTES = {"dgc(warmup=0)": 8 * SIDE**2, "powersgd": 4 * SIDE**2}


def saver(front_end, spec):
    model = torch.nn.Linear(SIDE, SIDE, bias=False)
    if front_end == "ShardedOptimizer":
        optimizer = ShardedOptimizer(torch.optim.SGD, model.parameters(), spec=spec, lr=0.1)
        model(torch.randn(2, SIDE)).sum().backward()
        optimizer.step()
        return optimizer.sharded_state_dict
    if front_end == "DDP":
        model = DistributedDataParallel(model)
    else:
        from torch.distributed.fsdp import fully_shard

        fully_shard(model, mesh=dist.init_device_mesh("cpu", (2, 1), mesh_dim_names=("a", "b")))
    state = attach(model, spec)
    model(torch.randn(2, SIDE)).sum().backward()
    return state.state_dict


def check_memory(rank, world, front_end, spec):
    return peak_growth(saver(front_end, spec)) / STATE_BYTES[spec]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("front_end", "spec"),
    [("DDP", "dgc(warmup=0)"), ("HSDP", "powersgd"), ("ShardedOptimizer", "powersgd")],
)
def test_state_dict_adds_one_copy_of_the_state(front_end, spec):
    assert max(successes(run_ranks(check_memory, 2, front_end, spec))) < 1.15


def check_absent_momentum(rank, world):
    from torch.distributed.fsdp import fully_shard

    for wrap in (DistributedDataParallel, fully_shard):
        model = wrap(torch.nn.Linear(512, 512, bias=False))
        optimizer = torch.optim.AdamW(model.parameters())
        state = attach(model, "dgc(warmup=0)", optimizer=optimizer, nodes=[0, 1])
        for _ in range(2):
            torch.save(state.state_dict(), file := io.BytesIO())
            assert 4 < file.tell() / 512**2 < 4.1
            model(torch.randn(2, 512)).sum().backward()
            optimizer.step()


@pytest.mark.slow
def test_dgc_saves_only_its_residual_under_adam():
    successes(run_ranks(check_absent_momentum, 2))


def check_loading(rank, world):
    model = DistributedDataParallel(torch.nn.Linear(SIDE, SIDE, bias=False))
    state = attach(model, "topk")
    model(torch.randn(2, SIDE)).sum().backward()
    saved = state.state_dict()
    return peak_growth(lambda: state.load_state_dict(saved)) / (4 * SIDE**2)


@pytest.mark.slow
def test_load_state_dict_adds_one_copy_of_the_state():
    assert max(successes(run_ranks(check_loading, 1))) < 1.15


def trained(front_end, side, spec="dgc(warmup=0)", steps=1):
    from torch.distributed.fsdp import fully_shard

    model = torch.nn.Sequential(*(torch.nn.Linear(side, side, bias=False) for _ in range(16)))
    model = DistributedDataParallel(model) if front_end == "DDP" else fully_shard(model)
    optimizer = torch.optim.AdamW(model.parameters())
    state = attach(model, spec, optimizer=optimizer, nodes=[0, 1])
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.randn(2, side) + dist.get_rank()).sum().backward()
        optimizer.step()
    return state, model, optimizer


def check_dcp(rank, world, front_end, folder):
    state, _model, _optimizer = trained(front_end, 768)
    dcp.save({"first use": torch.ones(1)}, checkpoint_id=folder / "other")
    saving = peak_growth(lambda: dcp.save({"gradwire": state}, checkpoint_id=folder / "state"))
    loading = peak_growth(lambda: dcp.load({"gradwire": state}, checkpoint_id=folder / "state"))
    stored = sum(file.stat().st_size for file in (folder / "state").iterdir()) / world
    return [size / (16 * 768**2) for size in (saving, loading, stored)]


@pytest.mark.slow
@pytest.mark.parametrize("front_end", ["DDP", "FSDP2"])
def test_dcp_takes_one_copy_of_the_state_and_stores_it_once(front_end, tmp_path):
    for saving, loading, stored in successes(run_ranks(check_dcp, 2, front_end, tmp_path)):
        assert max(saving, loading) < 5
        assert 4 < stored < 4.1


def residuals(state):
    (lossy,) = state._lossy_states()
    return lossy.means.state.save()


def assign_each_value_to_itself(values):
    for key, value in values.items():
        values[key] = assign_each_value_to_itself(value) if isinstance(value, dict) else value
    return values


def check_handling(rank, world, front_end, folder):
    """Scripts copy and edit the dictionaries before DCP sees them."""
    state, _model, _optimizer = trained(front_end, 32, "topk", steps=2)
    for k, edit in enumerate([None, dict, copy.deepcopy, assign_each_value_to_itself]):
        if edit is None:
            dcp.async_save({"gradwire": state}, checkpoint_id=folder / str(k)).result()
        else:
            dcp.save({"gradwire": edit(state.state_dict())}, checkpoint_id=folder / str(k))
        fresh, _new_model, _new_optimizer = trained(front_end, 32, "topk", steps=0)
        template = {"gradwire": (edit or dict)(fresh.state_dict())}
        dcp.load(template, checkpoint_id=folder / str(k))
        torch.save(template, file := io.BytesIO())
        file.seek(0)
        fresh.load_state_dict(torch.load(file, weights_only=True)["gradwire"])
        assert residuals(fresh) == residuals(state), k


@pytest.mark.slow
@pytest.mark.parametrize("front_end", ["DDP", "FSDP2"])
def test_copied_edited_and_asynchronously_saved_states_keep_their_residuals(front_end, tmp_path):
    successes(run_ranks(check_handling, 2, front_end, tmp_path))


def check_file(rank, world, folder):
    model = DistributedDataParallel(torch.nn.Linear(256, 256, bias=False))
    state = attach(model, "topk")
    model(torch.randn(2, 256)).sum().backward()
    torch.save(state.state_dict(), file := io.BytesIO())
    assert file.tell() < 1.1 * 4 * 256**2
    file.seek(0)
    assert type(torch.load(file, weights_only=True)["lossy"]) is torch.Tensor
    gradwire.save(saved := state.state_dict(), path := folder / f"{rank}.gw")
    copies = copy.deepcopy(saved), pickle.loads(pickle.dumps(saved))
    for one in (*copies, gradwire.load(path, framework="torch")):
        state.load_state_dict(one)
        assert torch.equal(state.state_dict()["lossy"], saved["lossy"])


def test_a_file_holds_the_state_once_as_a_plain_tensor(tmp_path):
    successes(run_ranks(check_file, 2, tmp_path))
