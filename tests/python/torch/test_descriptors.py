"""The backend under limits on open files."""

import resource
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from gradwire import TransportError
from gradwire.torch._frontends.backend.group import group_factory
from ranks import run_ranks, successes


def open_files():
    return len(list(Path("/dev/fd").iterdir()))


def new_group(store, rank, world):
    return group_factory("lossless", 1, 1, None)(store, rank, world, timedelta(seconds=100))


def assert_sums(group):
    group.allreduce([ones := torch.ones(100_000)], dist.AllreduceOptions()).wait()
    assert ones.eq(group.size()).all()


def check_soft_limit(rank, world, path):
    store, groups = dist.FileStore(path), []
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files() + 40, hard))
    for number in range(6):
        groups.append(new_group(dist.PrefixStore(str(number), store), rank, world))
        assert_sums(groups[-1])
    dist.barrier()
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0] - open_files()


@pytest.mark.slow
def test_groups_leave_the_soft_limit_to_the_job(tmp_path):
    assert min(successes(run_ranks(check_soft_limit, 3, str(tmp_path / "store")))) >= 40


def check_hard_limit(rank, world, path, is_connected):
    store = dist.FileStore(path)
    group = new_group(store, rank, world) if is_connected else None
    if rank == 1:
        limit = open_files() + (0 if is_connected else 12)
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    dist.barrier()
    with pytest.raises(TransportError, match=r"rank 1.*Too many open files") as caught:
        assert_sums(group or new_group(store, rank, world))
    return str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize("is_connected", [False, True])
def test_all_ranks_learn_who_has_reached_the_hard_limit(tmp_path, is_connected):
    for message in successes(run_ranks(check_hard_limit, 3, str(tmp_path / "store"), is_connected)):
        assert "died" not in message
        assert "firewall" not in message
