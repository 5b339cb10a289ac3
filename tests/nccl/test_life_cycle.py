"""Communicators come and go, and NCCL unloads the plugin with the last of them."""

import time
from pathlib import Path

import pytest
from exiting import slow_exit
from nccl.jobs import SOCKET, assert_same_bytes, gradwire

from testbed.nccl.ranks import ask_all, join

COUNT = 1_500_001


def sums_of_overlapping_communicators(job, network):
    a, b, c = job.ranks
    groups = {"world": [a, b, c], "reversed": [c, b, a], "pair": [b, c]}
    for name, members in groups.items():
        join(members, name)
    for name, members in groups.items():
        job.queue_all_reduce(name, "bf16", COUNT, members)
    ask_all(job.ranks, "run")
    sums = [job.checked_sum(name, "bf16", COUNT, members) for name, members in groups.items()]

    ask_all(job.ranks, "destroy reversed")
    ask_all(groups["pair"], "abort pair")
    sums.append(job.all_reduce("world", "f32", COUNT))
    ask_all(job.ranks, "destroy world")
    job.finish(network)
    return sums


def test_communicators_work_at_once_and_outlive_each_other(start_either):
    found = sums_of_overlapping_communicators(start_either([gradwire(threads=3)] * 3), "gradwire")
    expected = sums_of_overlapping_communicators(start_either([SOCKET] * 3), "Socket")
    for pair in zip(found, expected, strict=True):
        assert_same_bytes(*pair)


def threads_and_files(rank):
    """The background threads open files for a moment, so the lowest count is the lasting one."""
    counts, process = [], Path(f"/proc/{rank.process.pid}")
    for _ in range(10):
        counts.append([len(list((process / name).iterdir())) for name in ("task", "fd")])
        time.sleep(0.03)
    return min(counts)


def test_the_plugin_is_unloaded_and_loaded_again_without_a_leak(start):
    job, left_over = start([gradwire(threads=3, sockets=2)] * 2), []
    rank = job.ranks[1]  # Rank 0 also has the thread that serves the unique id.
    for generation in range(1, 4):
        join(job.ranks, "world")
        job.all_reduce("world", "bf16", COUNT)
        ask_all(job.ranks, "destroy world")
        assert rank.log().count("Unloading plugin") == generation
        left_over.append(threads_and_files(rank))
    assert left_over == [left_over[0]] * 3
    job.finish("gradwire")


@pytest.mark.parametrize("protocol", ["Simple", "LL"])
def test_abort_in_the_middle_of_a_transfer(start_either, protocol):
    job = start_either(
        [gradwire(compress="always", threads=3, sockets=2) | {"NCCL_PROTO": protocol}] * 2
    )
    join(job.ranks, "world")
    job.queue_all_reduce("world", "bf16", 8 * COUNT)
    ask_all(job.ranks, "run 10")  # These are less than a fifth of the slices.
    # The first to abort has a peer that is alive but silent. Freed buffers become inaccessible.
    for rank in job.ranks:
        rank.ask("abort world")

    join(job.ranks, "next")
    job.all_reduce("next", "bf16", COUNT)
    ask_all(job.ranks, "destroy next")
    job.finish("gradwire")


def test_a_process_may_exit_without_destroying_its_communicator(start_either):
    job = start_either([gradwire(threads=3)] * 2)
    join(job.ranks, "world")
    job.all_reduce("world", "bf16", COUNT)
    job.finish("gradwire")


@pytest.mark.parametrize("compress", ["auto", "max"])
def test_a_process_may_exit_in_the_middle_of_a_transfer(start, tmp_path, compress):
    job = start([gradwire(compress=compress, threads=3) | slow_exit(tmp_path)] * 2)
    join(job.ranks, "world")
    job.all_reduce("world", "autocast", COUNT)
    job.queue_all_reduce("world", "autocast", 3 * COUNT)
    for rank in job.ranks:
        rank.tell("run 4")
        rank.process.stdin.close()
    assert [rank.process.wait(60) for rank in job.ranks] == [0, 0]
