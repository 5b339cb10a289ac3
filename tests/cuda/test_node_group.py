"""The group that `attach` makes for a node's GPUs, on the NCCL backend that PyTorch chooses."""

from datetime import timedelta

import torch
import torch.distributed as dist
from cuda_ranks import devices_with_a_context, join, run
from gradwire.torch import attach
from ranks import GROUP_TIMEOUT_S
from torch.nn.parallel import DistributedDataParallel


def timeouts_of_the_nodes_group(rank, world):
    device, backends, register = join(), [], dist.ProcessGroup._register_backend
    dist.ProcessGroup._register_backend = lambda *a: (backends.append(a[-1]), register(*a))
    model = DistributedDataParallel(torch.nn.Linear(256, 256).to(device))
    state, found = attach(model, "lossless"), []
    for _ in range(2):
        model.zero_grad()
        model(torch.full((1, 256), float(rank), device=device)).sum().backward()
        assert model.module.weight.grad.unique().tolist() == [1.5]
        found += [(type(b).__name__, b.options._timeout) for b in backends if "nccl" in b.name()]
        dist.group.WORLD.set_timeout(timedelta(hours=2))
    assert devices_with_a_context() == [device.index]
    state.close()
    dist.destroy_process_group()
    return found


def test_it_has_the_ranks_device_and_follows_the_jobs_timeout():
    kind = "ProcessGroupNCCL2"
    expected = [(kind, timedelta(seconds=GROUP_TIMEOUT_S)), (kind, timedelta(hours=2))]
    assert run(timeouts_of_the_nodes_group, 4) == [expected] * 4
