"""States that ranks have saved at different steps get that cause, and a remedy that works."""

import copy

import pytest
import torch
import torch.distributed as dist
from gradwire import GradwireError
from gradwire.torch import DiLoCo, GossipOptimizer, ShardedOptimizer, attach
from ranks import run_ranks, successes
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

FIRST_RANK, EARLIER = "load rank 0's checkpoint on all ranks", "from an earlier checkpoint"


class Job:
    def __init__(self, front_end):
        torch.manual_seed(0)
        self.model = self.layer = layer = torch.nn.Linear(128, 128)
        if front_end == "FSDP2":
            fully_shard(layer, mesh=init_device_mesh("cpu", (2,), mesh_dim_names=("shards",)))
        elif front_end.startswith("DDP"):
            self.model = DistributedDataParallel(layer)
        optimizer, self.parts = torch.optim.SGD(layer.parameters(), 0.1, 0.9), [layer]
        if front_end == "DiLoCo":
            optimizer = DiLoCo(layer, optimizer, 2, "topk")
        elif front_end == "gossip":
            optimizer = GossipOptimizer(optimizer)
        elif front_end == "ShardedOptimizer":
            optimizer = ShardedOptimizer(torch.optim.SGD, layer.parameters(), spec="topk", lr=0.1)
        else:
            nodes = {"nodes": [0, 0, 1], "local_group": "auto"} if "node" in front_end else {}
            self.parts.append(attach(self.model, "powersgd", optimizer=optimizer, **nodes))
        self.parts.append(optimizer)
        torch.manual_seed(dist.get_rank())

    def step(self, loaded=()):
        for part, state in zip(self.parts, copy.deepcopy(loaded), strict=False):
            part.load_state_dict(state)
        self.model(torch.randn(8, 128)).square().mean().backward()
        self.parts[-1].step()
        self.parts[-1].zero_grad()
        return copy.deepcopy([getattr(p, "sharded_state_dict", p.state_dict)() for p in self.parts])


def resume(rank, world, front_end, remedy):
    first = Job(front_end)
    earlier, *later = [first.step() for _ in range(4)][1:]
    saved = later[rank == 1]
    for job in (Job(front_end), first):  # The latter has compared its buckets already.
        words = f"at different steps.*step 3.*step 4.*{remedy}"
        with pytest.raises((RuntimeError, GradwireError), match=words):
            job.step(saved)
    job = Job(front_end)
    if remedy == EARLIER:
        job.step(earlier)
        return None
    dist.broadcast_object_list(saved)
    job.step(saved)
    return None if front_end == "gossip" else job.layer.weight.tolist()


@pytest.mark.parametrize(
    ("front_end", "remedy"),
    [
        ("DDP", FIRST_RANK),
        pytest.param("DDP by node", FIRST_RANK, marks=pytest.mark.slow),
        pytest.param("FSDP2", EARLIER, marks=pytest.mark.slow),
        pytest.param("ShardedOptimizer", EARLIER, marks=pytest.mark.slow),
        ("DiLoCo", "Load one site's state at all sites"),
        ("gossip", "Load rank 0's state on all ranks"),
    ],
)
def test_the_error_names_the_steps_and_its_remedy_works(front_end, remedy):
    weights = successes(run_ranks(resume, 2 + ("node" in front_end), front_end, remedy))
    assert all(own == weights[0] for own in weights)
