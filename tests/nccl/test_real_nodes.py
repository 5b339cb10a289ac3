"""What the plugin does on nodes with many cores, several GPUs or many sockets."""

import contextlib
import os
import subprocess
import time
from pathlib import Path

import numpy as np
import pytest
from nccl.jobs import CLI, OLDEST, TYPES, assert_same_bytes, gradwire, last_record, sample

from testbed.links import INTERFACE, Link, adjustable_network, on_host
from testbed.nccl.contender import HELPER_THREADS
from testbed.nccl.ranks import RELEASE, ask_all, join

pytestmark = pytest.mark.realtime
CROSSING_BYTES = 6 << 20


@pytest.fixture
def slow_link():
    """Returns the prefixes of two hosts, between which CROSSING_BYTES take 0.84 s."""
    with contextlib.ExitStack() as cleanup:

        def create(routed):
            try:
                # A small bucket lets no burst pass faster than the link, like a real card.
                spaces, set_link = cleanup.enter_context(adjustable_network(routed, burst_kib=16))
            except (OSError, RuntimeError) as error:
                pytest.skip(f"needs root and network namespaces: {error}")
            set_link(Link(60, 0))
            return [on_host(space, host) for host, space in enumerate(spaces)]

        yield create


def late_share(job, kind):
    """Run a collective while the second node is late. Return the first one's share of bytes."""
    before = job.ranks[0].sent_bytes(INTERFACE)
    for rank in job.ranks:
        if rank.index == len(job.ranks) // 2:
            time.sleep(0.13)
        rank.tell(f"collective world {kind} shard all bf16 0\nrun")
    for rank in 2 * job.ranks:
        rank.answer()
    return (job.ranks[0].sent_bytes(INTERFACE) - before) / CROSSING_BYTES


@pytest.mark.parametrize(
    ("gpus", "variables", "container", "release"),
    [
        (1, HELPER_THREADS, [], RELEASE),
        (1, {"GRADWIRE_NCCL_SOCKETS": "4"}, [], RELEASE),
        (2, {}, [], RELEASE),
        (2, {}, ["unshare", "--user", "--map-current-user"], RELEASE),
        (1, HELPER_THREADS, [], OLDEST),
        (1, {"GRADWIRE_NCCL_SOCKETS": "4"}, [], OLDEST),
    ],
    ids=[
        *("16 sockets", "4 sockets", "2 GPUs", "2 rootless containers"),
        *("16 sockets without hints", "4 sockets without hints"),
    ],
)
def test_frozen_weights_stay_references_although_a_node_is_late(
    start, slow_link, gpus, variables, container, release
):
    prefixes, hosts = slow_link(routed=gpus == 1), [0] * gpus + [1] * gpus
    prefixes = [[*prefix, *container] for prefix in prefixes]
    shared = gradwire() | {"NCCL_SOCKET_IFNAME": INTERFACE} | variables
    own = [shared | {"NCCL_HOSTID": f"h{h}"} for h in hosts]
    job = start(own, [prefixes[h] for h in hosts], release)
    count = CROSSING_BYTES // (len(hosts) - 1) // 2
    kind, all_bytes = "all_gather", 2 * count * len(hosts)
    if release == OLDEST:  # The stand-in has only its all-reduce, whose data crosses twice.
        kind, count, all_bytes = "all_reduce", count * len(hosts) // 2, all_bytes // 2
    for rank in job.ranks:
        rank.ask(f"gpu {rank.index % gpus}")
        weights = np.random.default_rng(rank.index).standard_normal(count, np.float32)
        job.put(rank, "shard", weights.astype(TYPES["bf16"]))
        rank.ask(f"zeros all {all_bytes}")
    join(job.ranks, "world")
    # Five steps in a row must gain. The spare ones allow for a busy machine.
    shares = [late_share(job, kind) for _ in range(7)]
    while max(shares[-5:]) > 0.02:
        assert len(shares) < 12, shares
        shares.append(late_share(job, kind))


def worker_runs(rank):
    """Return how often each thread of the pool has got a core."""
    tasks = sorted(Path(f"/proc/{rank.process.pid}/task").iterdir())
    workers = [task for task in tasks if (task / "comm").read_text() == "gradwire\n"]
    return [int((task / "schedstat").read_text().split()[2]) for task in workers]


def test_workers_take_large_messages_and_sleep_while_the_job_is_idle(start):
    job = start([gradwire(compress="always", history="off")] * 2, idle_cores=16)
    join(job.ranks, "world")
    job.all_reduce("world", "bf16", 12_000_000)
    time.sleep(0.5)
    runs = worker_runs(job.ranks[0])
    assert 2 <= len(runs) <= 15
    for _ in range(20):
        job.all_reduce("world", "bf16", 64)
    time.sleep(0.5)
    assert worker_runs(job.ranks[0]) == runs
    ask_all(job.ranks, "destroy world")
    job.finish("gradwire")


@pytest.mark.parametrize("ignores_binding", [False, True])
def test_a_bound_rank_uses_the_cores_that_nccl_gives_to_its_threads(start, ignores_binding):
    if len(cores := os.sched_getaffinity(0)) < 2:
        pytest.skip("needs two cores")
    variables = gradwire(report="json") | HELPER_THREADS
    variables["NCCL_IGNORE_CPU_AFFINITY"] = str(int(ignores_binding))
    job = start([variables] * 2, [["taskset", "-c", str(min(cores))]] * 2)
    join(job.ranks, "world")
    for count in range(3):
        time.sleep(0.15)
        job.all_reduce("world", "bf16", 2_000_000 + count)
    job.finish("gradwire")
    usable = last_record(job.ranks[0])["usable_threads"]
    assert usable["count"] > 1 if ignores_binding else usable == {"count": 1, "limit": "affinity"}


def test_the_sums_of_six_ranks_shrink_and_the_record_describes_the_link(start, slow_link):
    prefixes, shared = slow_link(routed=False), gradwire(report="json")
    # Each channel's connection measures only its own part of the link, so there is just one.
    variables = {"NCCL_SOCKET_IFNAME": INTERFACE, "NCCL_MAX_NCHANNELS": "1"}
    job = start([shared | variables] * 2, prefixes)
    join(job.ranks, "world")
    terms = [sample("autocast", 1_000_000, seed) * np.float32(1 / 6) for seed in range(6)]
    parts = [sum(terms[:3]), sum(terms[3:])]
    for rank, part in zip(job.ranks, parts, strict=True):
        job.put(rank, "sum", part)
    for command in ("all_reduce world sum f32", "run"):
        ask_all(job.ranks, command)
    assert_same_bytes(job.get(job.ranks[0], "sum"), parts[0] + parts[1])
    deadline, status = time.monotonic() + 10, [CLI, "status", str(job.ranks[0].process.pid)]
    while b"per connection" not in (text := subprocess.run(status, capture_output=True).stdout):
        assert time.monotonic() < deadline, text
        time.sleep(0.1)
    job.finish("gradwire")
    record = last_record(job.ranks[0])
    # A sixth of the values are zeros. Level 0 would leave 0.65 of the others, and 0.54 in all.
    assert record["wire_bytes"] < 0.5 * record["sent_bytes"]
    assert record["link"]["bytes_per_s"] == pytest.approx(60e6 / 8, rel=0.5)
