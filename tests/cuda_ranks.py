"""Turns a rank of ``run_ranks`` into one of a CUDA job on the stand-in, on hosts over loopback."""

import faulthandler
import os
from datetime import timedelta

import torch
import torch.distributed as dist
from ranks import GROUP_TIMEOUT_S, Failure, act_as_launcher, run_ranks

from testbed.nccl.ranks import PLUGIN

#: Under `make test-gpu`, all ranks share one real device, as NCCL allows between different hosts.
ON_REAL_GPU = os.environ.get("GRADWIRE_TEST_DEVICE") == "cuda" and "CUDA_ON_CPU" not in os.environ


def run(scenario, world, *arguments):
    """Return each rank's result. The rank that has failed first is not always the lowest."""
    results = run_ranks(scenario, world, *arguments)
    failures = [(k, r) for k, r in enumerate(results) if isinstance(r, Failure)]
    causes = {r.trace or r.message: k for k, r in reversed(failures)}
    assert not causes, "\n".join(f"rank {k}: {cause}" for cause, k in causes.items())
    return results


def join(per_host=2, network="Socket", start="eager", first_device=1, compress="auto"):
    """Replace the default group by NCCL's, and return the device, by default never device 0."""
    faulthandler.enable()
    rank, world = dist.get_rank(), dist.get_world_size()
    act_as_launcher(rank, world)
    host, device = str(rank // per_host), torch.device("cuda", first_device + rank % per_host)
    os.environ.update(NCCL_HOSTID=host, GRADWIRE_NODE=host, NCCL_NET=network)
    if ON_REAL_GPU:
        device, os.environ["NCCL_HOSTID"] = torch.device("cuda", 0), str(rank)
    os.environ.update(LOCAL_RANK=str(device.index), LOCAL_WORLD_SIZE=str(per_host))
    if network == "gradwire":
        os.environ.update(NCCL_NET_PLUGIN=str(PLUGIN), GRADWIRE_NCCL_COMPRESS=compress)
    if start == "non-blocking":
        os.environ["TORCH_NCCL_USE_COMM_NONBLOCKING"] = "1"
    torch.cuda.set_device(device)
    store = dist.PrefixStore("cuda", dist.distributed_c10d._get_default_store())
    dist.barrier()
    store.set(f"left {rank}", "")
    store.wait([f"left {each}" for each in range(world)])
    dist.destroy_process_group()
    options = {"device_id": None if start == "lazy" else device, "store": store}
    timeout = timedelta(seconds=GROUP_TIMEOUT_S)
    dist.init_process_group("nccl", rank=rank, world_size=world, timeout=timeout, **options)
    return device


def bits(tensors):
    """The bytes of this rank's shards."""
    local = [getattr(tensor, "to_local", tensor.detach)().detach().cpu() for tensor in tensors]
    return [tensor.flatten().view(torch.uint8).numpy().tobytes() for tensor in local]


def devices_with_a_context():
    return [i for i in range(torch.cuda.device_count()) if torch._C._cuda_hasPrimaryContext(i)]
