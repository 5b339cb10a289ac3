"""On one machine, only a rehearsal sends a job's traffic through the plugin."""

import os
import re
import subprocess
import uuid

import pytest
from nccl.jobs import CLI, OLDEST, assert_same_bytes, gradwire
from nccl.other_plugins import build_plugin, build_verbs, on_rdma_node

from testbed.nccl.ranks import FOLDER, RELEASE, ask_all, join

HINT = "gradwire nccl --rehearse"


@pytest.fixture
def start_local(start):
    """Starts a job whose ranks have different GPUs of one host, and joins them as `world`."""

    def start_local(count, variables, prefix=(), release=RELEASE, has_rank=True):
        shared = {"NCCL_HOSTID": uuid.uuid4().hex, "MASTER_PORT": "1", "NCCL_PROTO": "Simple"}
        own = [shared | variables | ({"RANK": str(i)} if has_rank else {}) for i in range(count)]
        job = start(own, [prefix] * count, release)
        for index, rank in enumerate(job.ranks):
            rank.ask(f"gpu {index}")
        join(job.ranks, "world")
        return job

    return start_local


def paths(job):
    return set(re.findall(r" via (NET/\w+|SHM|P2P)", "".join(rank.log() for rank in job.ranks)))


@pytest.mark.parametrize("release", [OLDEST, RELEASE])
def test_a_rehearsal_has_the_bits_of_the_same_command_on_sockets(start_local, tmp_path, release):
    (tmp_path / "bin").mkdir()
    (tmp_path / "lib/python3.12").mkdir(parents=True)
    (tmp_path / "lib/python3.12/site-packages").symlink_to(FOLDER / release)
    sums = []
    for is_disabled, path in [("1", "NET/Socket"), ("0", "NET/(gradwire|socket)")]:
        variables = {"GRADWIRE_DISABLE": is_disabled, "PATH": f"{tmp_path}/bin:{os.defpath}"}
        job = start_local(3, variables, [CLI, "nccl", "--rehearse", "--"], release)
        sums.append(job.all_reduce("world", "bf16", 2**19))
        for rank in job.ranks:
            rank.finish()
        assert re.fullmatch(path, " ".join(paths(job)))
    assert_same_bytes(*sums)
    log = job.ranks[0].log()
    assert "too short to tell" in log
    # Up to a quarter of what a rank sends is zero, and level 0 leaves two thirds of the rest.
    assert 49 < float(re.search(r"sent ([\d.]+)% of NCCL's bytes", log)[1]) < 68
    assert len(re.findall(r"^gradwire: ", log, re.MULTILINE)) == 1


@pytest.mark.parametrize("other", ["InfiniBand", "a vendor's plugin"])
@pytest.mark.parametrize(("is_disabled", "path"), [("0", "NET/gradwire"), ("1", "NET/Socket")])
def test_a_rehearsal_passes_over_faster_networks(start_local, tmp_path, other, is_disabled, path):
    prefix = [CLI, "nccl", "--rehearse", "--"]
    if other == "InfiniBand":
        if os.geteuid() != 0:
            pytest.skip("needs root")
        prefix[:0] = on_rdma_node(other)
        variables = build_verbs(tmp_path) | {"NCCL_NET": "IB"}
    else:
        variables = build_plugin(tmp_path / "libnccl-net.so", devices=1)
    job = start_local(2, variables | {"GRADWIRE_DISABLE": is_disabled}, prefix)
    job.all_reduce("world", "bf16", 2**16)
    assert paths(job) == {path}


@pytest.mark.parametrize(
    ("launcher", "has_rank", "hints"),
    [
        ({"WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}, True, 1),
        ({}, True, 1),
        ({}, False, 1),
        ({"WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "2"}, True, 0),
        ({"GRADWIRE_NCCL_QUIET": "1"}, True, 0),
    ],
    ids=["torchrun", "unknown size", "unknown rank", "two nodes", "quiet"],
)
def test_a_job_that_sends_nothing_names_the_rehearsal_once(start_local, launcher, has_rank, hints):
    job = start_local(2, gradwire() | launcher, has_rank=has_rank)
    job.all_reduce("world", "bf16", 2**16)
    ask_all(job.ranks, "destroy world")
    for rank in job.ranks:
        rank.finish()
    assert paths(job) == {"SHM"}
    assert sum(rank.log().count(HINT) for rank in job.ranks) == hints


def test_the_printed_variables_rehearse_too_and_the_plugin_then_reports(start_local):
    printed = subprocess.check_output([CLI, "nccl", "--rehearse"], text=True)
    job = start_local(2, {}, ["sh", "-c", f'{printed}exec "$@"', "sh"])
    job.all_reduce("world", "bf16", 2**18)
    job.finish("gradwire")
    logs = "".join(rank.log() for rank in job.ranks)
    assert "this node's 2 ranks sent" in logs
    assert HINT not in logs
