"""Ranks that have loaded different shared states repair them or stop, and never drift apart."""

import json

import pytest
import torch
import torch.distributed as dist
from gradwire import ArgumentError, _core
from gradwire.torch import attach, merge_states
from loops import logged_warnings
from lossy_training import make_module, train, wrapped
from ranks import run_ranks, successes
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

pytestmark = [pytest.mark.timeout(300), pytest.mark.slow]

SPECS = (
    "acpsgd(matrix_rank=2,defaults=plain)",
    "powersgd(matrix_rank=2,defaults=plain)",
    "dgc(keep=0.1,momentum=0.9,defaults=plain)",
)
WORLDS = {"DDP": 2, "DDP by node": 4, "FSDP2": 2, "HSDP": 4}


class Job:
    def __init__(self, layout, spec):
        options = {"nodes": [0, 0, 1, 1], "local_group": "auto"} if "node" in layout else {}
        if layout.startswith("DDP"):
            self.model = wrapped()
        else:
            options = {"nodes": [0, 0, 1, 1] if layout == "HSDP" else [0, 1]}
            shape, names = ((2, 2), ("a", "b")) if layout == "HSDP" else ((2,), ("a",))
            mesh = init_device_mesh("cpu", shape, mesh_dim_names=names)
            self.model = fully_shard(make_module(), mesh=mesh)
        self.state = attach(self.model, spec, **options)

    def train(self, first):
        """Take two steps, and return the state."""
        train(self.model, dist.get_rank(), range(first, first + 2), plain=True)
        whole = [getattr(p, "full_tensor", p.detach)() for p in self.model.parameters()]
        own = torch.cat([p.detach().flatten() for p in whole])
        dist.all_gather(replicas := [own.clone() for _ in range(dist.get_world_size())], own)
        assert all(torch.equal(own, replica) for replica in replicas)
        return self.state.state_dict()


def without_trace(state):
    """Releases up to 0.17 saved nothing that tells two runs apart."""
    return state | {"loop": json.dumps(json.loads(state["loop"]) | {"trace": 0}), "ranks": {}}


def check_repair(rank, world, layout):
    for spec in SPECS:
        right, other = (Job(layout, spec).train(first) for first in (0, 10))
        if layout.startswith("DDP"):
            right, other = without_trace(right), without_trace(other)
        for is_mixed in (False, True):
            job = Job(layout, spec)
            job.state.load_state_dict(other if is_mixed and rank >= world // 2 else right)
            with logged_warnings() as said:
                job.train(2)
            assert rank or sum("start anew" in line for line in said) == is_mixed, spec


def check_refusal(rank, world):
    for spec in (*SPECS, "topk"):
        right, other = (Job("DDP", spec).train(first) for first in (0, 10))
        job = Job("DDP", spec)
        job.state.load_state_dict(other if rank else right)
        with pytest.raises(RuntimeError, match="states of different runs"):
            job.train(2)
        with pytest.raises(ArgumentError, match="different steps or runs"):
            merge_states([right, other], 0, 1)


def test_states_of_different_runs_are_refused():
    successes(run_ranks(check_refusal, 2, group_timeout_s=60))


@pytest.mark.parametrize("layout", WORLDS)
@pytest.mark.exhaustive(except_for=["DDP", "HSDP"])
def test_other_shared_states_are_repaired_before_the_first_exchange(layout):
    successes(run_ranks(check_repair, WORLDS[layout], layout, group_timeout_s=60))


def test_a_tensor_in_its_initial_state_hashes_like_one_that_has_no_state_yet():
    for spec in SPECS:
        state = _core.LossyState(spec, 0, 1)
        absent = state.hash_shared_state("w")
        state.add_tensor(("w", (64, 64), False))
        state.writable_array("w", _core.LossyArray.residual)[:] = 1
        state.writable_array("w", _core.LossyArray.mean_momentum)[:] = 0
        assert state.hash_shared_state("w") == absent


def check_later_load(rank, world):
    for spec in SPECS:
        other = Job("DDP", spec).train(10)
        job = Job("DDP", spec)
        own = job.train(0)
        if rank == 1:
            job.state.load_state_dict(other)
        with pytest.raises(RuntimeError, match="weights would drift apart"):
            job.train(2)
        job = Job("DDP", spec)
        job.train(0)
        if rank == 1:
            job.state.load_state_dict(own)
        job.train(2)


def test_a_load_on_one_rank_during_a_run_fails_the_next_step_only_if_the_state_differs():
    successes(run_ranks(check_later_load, 2, group_timeout_s=60))
