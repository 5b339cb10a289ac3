"""Under the plugin, `attach` takes only the lossy gradients away from NCCL."""

import os
import subprocess

import pytest
import torch
import torch.distributed as dist
from cuda_ranks import bits, join, run
from device_training import replicated, sgd, sharded
from gradwire.torch import attach

from testbed.nccl.ranks import PLUGIN

TOPK = "topk(keep=0.1,dense_below=0,defaults=plain)"


def train(model, spec=None, **options):
    """The sums of these gradients are rounded, so their bits show who has added them."""
    optimizer = sgd(model)
    state = attach(model, spec, optimizer=optimizer, **options) if spec else None
    for step in range(3):
        optimizer.zero_grad()
        (model(step) / 3).backward()
        optimizer.step()
    whole = [getattr(p, "full_tensor", p.detach)() for p in model.parameters()]
    return bits(whole), state and state.stats()


def status_names_attach():
    command = [PLUGIN.with_name("gradwire"), "status", str(os.getpid())]
    return "over its own connections" in subprocess.check_output(command, text=True)


def routes(rank, world):
    device = join(network="gradwire")
    mesh = dist.init_device_mesh("cuda", (world,))
    for make in (lambda: replicated(device), lambda: sharded(device, mesh)):
        expected, _ = train(make())
        for spec in ("lossless", "auto"):
            weights, stats = train(make(), spec)
            assert (weights, stats.uses_plugin, stats.sent_bytes) == (expected, True, 0)
            assert stats.plain_bytes
    assert not status_names_attach()
    for spec in ("qsgd", TOPK):
        weights, stats = train(sharded(device, mesh), spec)
        assert (stats.uses_plugin, stats.all_gather.sent_bytes) == (True, 0)
        assert stats.sent_bytes
        assert status_names_attach()
    assert weights == train(replicated(device), TOPK)[0]

    for spec, options in [
        ("lossless(level=2)", {}),
        ("lossless", {"order": "rank"}),
        ("qsgd", {"gather": "delta"}),
    ]:
        _, stats = train(sharded(device, mesh), spec, **options)
        assert stats.all_gather.sent_bytes
        assert not stats.uses_plugin
    # On a node with unusable RDMA hardware, the ranks select the plugin without these variables.
    del os.environ["NCCL_NET"], os.environ["NCCL_NET_PLUGIN"]
    assert train(replicated(device), "lossless")[1].uses_plugin
    if rank == 1:
        os.environ["GRADWIRE_NCCL_COMPRESS"] = "never"
    assert not train(replicated(device), "lossless")[1].uses_plugin


def test_lossless_traffic_stays_with_nccl_unless_an_option_or_a_rank_objects():
    run(routes, 4)


def device_memory(rank, world, per_host):
    device, held = join(per_host, "gradwire"), []
    model = sharded(device, dist.init_device_mesh("cuda", (world,)))
    for spec in (None, TOPK):
        train(model, spec)
        dist.barrier()
        held.append(torch.cuda.memory_allocated())
    assert held[1] - held[0] <= 8 * 512  # The ratios of eight steps' norms stay on the device.


@pytest.mark.parametrize("per_host", [1, 2])
def test_error_feedback_under_fsdp2_keeps_no_device_memory(per_host):
    run(device_memory, 2 * per_host, per_host)
