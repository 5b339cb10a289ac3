"""PyTorch's own ProcessGroupNCCL works through the plugin, from each start to each end."""

import os
import re
import time
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist
from cuda_ranks import bits, join, run
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from testbed.cuda import controls
from testbed.models import Gpt


def small_integers(world, count, dtype=torch.float32):
    """Each row is one rank's values. Their sums are exact in any order."""
    generator = torch.Generator().manual_seed(count)
    return torch.randint(-4, 5, (world, world * count), generator=generator).to("cuda", dtype)


def check_reductions(rank, world):
    for dtype in (torch.int8, torch.uint8, torch.int64, torch.half, torch.bfloat16, torch.double):
        terms = small_integers(world, 101, dtype)
        expected = {"SUM": terms.sum, "PRODUCT": terms.prod, "MIN": terms.amin, "MAX": terms.amax}
        for op, reduce in (
            expected | ({"AVG": terms.mean} if dtype.is_floating_point else {})
        ).items():
            dist.all_reduce(found := terms[rank].clone(), getattr(dist.ReduceOp, op))
            assert found.equal(reduce(0).to(dtype)), (dtype, op)


def check_sharding(rank, world, terms):
    dist.all_gather_single(found := torch.empty_like(terms), terms[rank][None])
    assert found.equal(terms)
    share = terms.sum(0).chunk(world)[rank]
    dist.reduce_scatter_single(found := torch.empty_like(share), terms[rank])
    assert found.equal(share)


def check_groups(rank, world, terms):
    found = terms[rank].clone()
    with dist._coalescing_manager():  # So many operations go through NCCL's work queue.
        for part in found.chunk(60):
            dist.all_reduce(part)
    assert found.equal(terms.sum(0))
    uneven = [row[each:] for each, row in enumerate(terms)]  # NCCL merges these broadcasts.
    dist.all_gather(found := [torch.empty_like(row) for row in uneven], uneven[rank])
    assert bits(found) == bits(uneven)


def check_transfers(rank, world, terms, start):
    found = torch.empty_like(terms[0])
    if start != "non-blocking":  # PyTorch's all-to-all takes ncclInProgress for an error.
        dist.all_to_all_single(found, terms[rank])
        assert found.equal(terms.view(world, world, -1)[:, rank].flatten())
    send = dist.P2POp(dist.isend, terms[rank], (rank + 1) % world)
    for work in dist.batch_isend_irecv([send, dist.P2POp(dist.irecv, found, (rank - 1) % world)]):
        work.wait()
    assert found.equal(terms[rank - 1])


def operations(rank, world, start):
    join(network="gradwire", start=start)
    controls.set_delays(2e-3, seed=rank)
    check_reductions(rank, world)
    for count in (3, 70_001):
        terms = small_integers(world, count)
        check_sharding(rank, world, terms)
        check_groups(rank, world, terms)
        check_transfers(rank, world, terms, start)
    dist.destroy_process_group()


@pytest.mark.parametrize("start", ["lazy", "eager", "non-blocking"])
def test_single_and_grouped_operations_after_each_kind_of_start(start):
    run(operations, 4, start)


def pat(rank, world, log, algorithm):
    os.environ.update(NCCL_DEBUG="INFO", NCCL_DEBUG_SUBSYS="TUNING", NCCL_DEBUG_FILE=f"{log}{rank}")
    if algorithm:
        os.environ["NCCL_ALGO"] = algorithm
    join(per_host=1, network="gradwire")
    for count in (1, 501, 3001, 9001, 100_001):
        check_sharding(rank, world, small_integers(world, count))
    dist.destroy_process_group()


@pytest.mark.parametrize(("hosts", "algorithm"), [(2, "PAT"), (3, "PAT"), (6, "PAT"), (8, None)])
@pytest.mark.exhaustive(except_for=["2-PAT", "3-PAT"])
def test_hosts_with_one_gpu_use_pat(hosts, algorithm, tmp_path):
    run(pat, hosts, tmp_path / "log", algorithm)
    chosen = re.findall(r"(\w+): \d+ Bytes -> Algo PAT", (tmp_path / "log0").read_text())
    assert set(chosen) == {"AllGather", "ReduceScatter"}


def hybrid_sharding(rank, world, network, start):
    device = join(network=network, start=start, compress="always")
    if network == "gradwire":
        controls.set_delays(1e-3, seed=rank)
    # The shards are on different hosts, so the history is in use while the loader forks.
    mesh = dist.DeviceMesh("cuda", [[0, 2], [1, 3]], mesh_dim_names=("replicate", "shard"))
    model = Gpt(128, 1).to(device)
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16))
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5)
    torch.multiprocessing.current_process().daemon = False  # A daemon may have no children.
    options = {"num_workers": 1, "pin_memory": True, "multiprocessing_context": "fork"}
    loader = torch.utils.data.DataLoader(torch.arange(32).view(4, 8) + rank, 2, **options)
    for _ in range(3):
        for batch in loader:
            model(batch.to(device, non_blocking=True)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    weights = bits(model.parameters())
    dist.destroy_process_group()
    return weights


def test_a_mesh_with_forked_data_loaders_has_the_weights_of_plain_nccl():
    expected = run(hybrid_sharding, 4, "Socket", "lazy")
    for start in ("lazy", "eager", "non-blocking"):
        assert run(hybrid_sharding, 4, "gradwire", start) == expected, start


def time_out(rank, world):
    # The watchdog then aborts the communicator, but leaves the process alive.
    os.environ.update(TORCH_NCCL_ASYNC_ERROR_HANDLING="2", TORCH_NCCL_DUMP_ON_TIMEOUT="0")
    os.environ["TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC"] = "1"
    device = join(per_host=1, network="gradwire")
    group, values = dist.new_group(), torch.ones(1_000_000, device=device)
    dist.all_reduce(values, group=group)
    torch.cuda.synchronize()
    if rank == 0:
        group.set_timeout(timedelta(seconds=0.2))
        dist.all_reduce(values.clone(), group=group)
        torch.cuda.synchronize()  # Only the abort ends the kernel.
        while group._get_backend(device).get_error().name == "SUCCESS":
            time.sleep(0.01)
        assert group._get_backend(device).get_error().name == "TIMEOUT"
    dist.all_reduce(values)
    return values.unique().tolist()


def test_the_watchdog_aborts_a_collective_that_a_peer_misses_and_other_groups_go_on():
    assert run(time_out, 2) == [[4]] * 2
