"""Every collective between hosts with several GPUs, with the algorithms that NCCL chooses."""

import re

import numpy as np
import pytest
from nccl.jobs import (
    NEWEST,
    RELEASE_2_28,
    RELEASE_2_29,
    SOCKET,
    TYPES,
    assert_same_bytes,
    gradwire,
    plan,
    sample,
)

from testbed.nccl.ranks import RELEASE, RankError, ask_all, join

COUNTS = [1, 9001, 600_001]


def start_hosts(start, variables, hosts, gpus, release=RELEASE):
    own = [variables | {"NCCL_HOSTID": f"host{i // gpus}"} for i in range(hosts * gpus)]
    job = start(own, release=release, rings_only=False)
    for rank in job.ranks:
        rank.ask(f"gpu {rank.index % gpus}")
    join(job.ranks, "world")
    return job


def collective(job, kind, inputs, output_bytes):
    for rank, values in zip(job.ranks, inputs, strict=True):
        job.put(rank, "in", values)
    ask_all(job.ranks, f"zeros out {output_bytes}")
    ask_all(job.ranks, f"collective world {kind} in out bf16 1")
    ask_all(job.ranks, "run")
    return [job.get(rank, "out") for rank in job.ranks]


def check_collectives(job, count):
    """Small integers have the same sum in any order."""
    n = len(job.ranks)
    values = np.random.default_rng(count).integers(16, size=(n, n, count), dtype=np.uint8)
    values, sums = values.astype(TYPES["bf16"]), values.sum(0, np.uint8).astype(TYPES["bf16"])
    first = values[:, 0]
    for kind, inputs, outputs in [
        ("all_reduce", values, [sums.ravel()] * n),
        ("broadcast", first, [first[1]] * n),
        ("all_gather", first, [first.ravel()] * n),
        ("reduce", first, [sums[0] if i == 1 else np.zeros_like(sums[0]) for i in range(n)]),
        ("reduce_scatter", values, sums),
    ]:
        for pair in zip(collective(job, kind, inputs, outputs[0].nbytes), outputs, strict=True):
            assert_same_bytes(*pair)


def choices(job):
    return set(re.findall(r"AllReduce: .* Algo (\w+) proto (\w+)", job.ranks[0].log()))


@pytest.mark.parametrize(
    "release",
    [pytest.param(RELEASE_2_28, marks=pytest.mark.exhaustive), RELEASE_2_29, RELEASE, NEWEST],
)
def test_two_hosts_with_two_gpus(start, release):
    job = start_hosts(start, gradwire(compress="always"), 2, 2, release)
    assert not any(rank.networks() for rank in job.ranks)  # NCCL connects on first use.
    for count in COUNTS:
        check_collectives(job, count)
    ask_all(job.ranks, "destroy world")
    job.finish("gradwire")
    assert all("via SHM" in rank.log() for rank in job.ranks)
    assert {algorithm for algorithm, _ in choices(job)} == {"TREE", "RING"}


@pytest.mark.exhaustive
def test_only_some_of_eight_gpus_use_the_network(start):
    job = start_hosts(start, gradwire(compress="always"), 2, 8)
    check_collectives(job, 9001)
    ask_all(job.ranks, "destroy world")
    assert {tuple(rank.networks()) for rank in job.ranks} == {(), ("gradwire",)}


@pytest.mark.parametrize("protocol", ["Simple", "LL", "LL128"])
def test_a_tree_with_branches(start, protocol):
    forced = {"NCCL_ALGO": "allreduce:Tree", "NCCL_PROTO": protocol}
    job = start_hosts(start, gradwire() | forced, 4, 1)
    check_collectives(job, 150_001)
    assert choices(job) == {("TREE", protocol.upper())}


def test_rounded_sums_equal_those_of_nccls_sockets(start_either):
    results = []
    for network, variables in [("Socket", SOCKET), ("gradwire", gradwire())]:
        job, sums = start_hosts(start_either, variables, 2, 2), []
        for count in COUNTS:
            inputs = [sample("bf16", 4 * count, rank.index) for rank in job.ranks]
            sums += collective(job, "all_reduce", inputs, 8 * count)
            sums += collective(job, "reduce_scatter", inputs, 2 * count)
        ask_all(job.ranks, "destroy world")
        job.finish(network)
        results.append((np.concatenate(sums), [plan(rank) for rank in job.ranks]))
    assert_same_bytes(results[1][0], results[0][0])
    assert results[1][1] == results[0][1]


def test_two_all_to_alls_in_one_group(start_either):
    job = start_hosts(start_either, gradwire(compress="always"), 2, 2)
    messages = [(a, b, n) for n in (700_001, 3) for a in job.ranks for b in job.ranks if a != b]
    groups = dict.fromkeys(job.ranks, "group world")
    for i, (sender, receiver, count) in enumerate(messages):
        job.put(sender, i, sample("bf16", count, i))
        receiver.ask(f"zeros {i} {2 * count}")
        groups[sender] += f" send {receiver.index} {i}"
        groups[receiver] += f" recv {sender.index} {i}"
    for rank, command in groups.items():
        rank.tell(command)
    for rank in job.ranks:
        rank.answer()
    ask_all(job.ranks, "run")
    for i, (_, receiver, count) in enumerate(messages):
        assert_same_bytes(job.get(receiver, i), sample("bf16", count, i))
    ask_all(job.ranks, "destroy world")
    job.finish("gradwire")


def test_the_stand_in_refuses_an_output_of_the_wrong_size(start):
    job = start_hosts(start, SOCKET, 2, 1)
    with pytest.raises(RankError, match="do not match"):
        collective(job, "all_gather", [sample("bf16", 8, 0)] * 2, 16)
