"""Random loops, offloading and checkpoints on CUDA, beside the plugin."""

import torch
import torch.distributed as dist
from cuda_ranks import join, run
from gradwire.torch import Rule, attach
from gradwire.torch._session import state_dict
from loops import WORLD, Cluster, faults_on
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard


def random_loops(rank, world, folder, seeds):
    state_dict.SLOTS = world  # for speed
    return faults_on(Cluster(folder, join(network="gradwire")), seeds)


def test_random_loops_reach_the_weights_of_plain_pytorch(tmp_path):
    assert run(random_loops, WORLD, tmp_path, [1, 2, 7, 33]) == [[]] * WORLD


def weights_elsewhere(rank, world):
    device, found = join(1, "gradwire"), []
    group = dist.new_group(backend="cuda:nccl,cpu:gloo")
    mesh = dist.DeviceMesh.from_group(group, "cuda")
    for place, options in [("cpu", {"offload_policy": CPUOffloadPolicy()}), ("meta", {})]:
        with torch.device(place):
            model = nn.Sequential(nn.Linear(96, 96), nn.Linear(96, 96))
        fully_shard(model, mesh=mesh, **options)
        state = attach(model, "topk", rules=[Rule("0.*", spec="lossless")])
        if place == "meta":
            model.to_empty(device=device)
            for parameter in model.parameters():
                nn.init.ones_(parameter)
        model(torch.ones(96, device=device)).sum().backward()
        stats = state.stats()
        found.append((stats.uses_plugin, stats.all_gather.sent_bytes, stats.sent_bytes))
        state.close()
    return found


def test_weights_stay_with_nccl_wherever_they_are_at_attach():
    for uses_plugin, weights, sent in run(weights_elsewhere, 2)[0]:
        assert (uses_plugin, weights) == (True, 0)
        assert 0 < sent < 96 * 96  # The exempt layer stays with NCCL too.
