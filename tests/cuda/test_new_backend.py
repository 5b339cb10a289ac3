"""ProcessGroupNCCL2, which is the default backend from PyTorch 2.15 on."""

import os
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from cuda_ranks import join, run
from gradwire.torch import attach
from ranks import GROUP_TIMEOUT_S
from torch.nn.parallel import DistributedDataParallel


def timeouts_of_the_nodes_group(rank, world, is_new):
    # The new backend would register its buffers, which the stand-in cannot do.
    os.environ.update(TORCH_DIST_USE_NCCL2=str(int(is_new)), NCCL_LOCAL_REGISTER="0")
    dist.distributed_c10d._register_builtin_nccl_backend()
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
    state.close()
    dist.destroy_process_group()
    return found


@pytest.mark.parametrize("kind", ["ProcessGroupNCCL", "ProcessGroupNCCL2"])
def test_the_nodes_group_follows_the_jobs_timeout(kind):
    expected = [(kind, timedelta(seconds=GROUP_TIMEOUT_S)), (kind, timedelta(hours=2))]
    assert run(timeouts_of_the_nodes_group, 4, kind.endswith("2")) == [expected] * 4
