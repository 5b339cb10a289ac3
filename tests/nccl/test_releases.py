"""The oldest and the newest release of NCCL load the plugin and connect through it."""

import pytest
from nccl.jobs import SOCKET, assert_same_bytes, gradwire, plan

from bench.nccl.ranks import ask_all, join

OLDEST, NEWEST = "2.18.3", "2.32.7"
# Since 2.22, NCCL would otherwise wait with connecting until the first operation.
CONNECT_AT_ONCE = {"NCCL_RUNTIME_CONNECT": "0"}


@pytest.mark.parametrize(
    ("release", "counts"),
    # The newest release has no stand-in for its kernels, so it connects but moves no data.
    [(OLDEST, [32, 3_000_001, 9001]), (NEWEST, [])],
    ids=[OLDEST, NEWEST],
)
def test_a_release_behaves_as_with_its_own_sockets(start, release, counts):
    sums, plans = [], []
    for network, variables in [("Socket", SOCKET), ("gradwire", gradwire())]:
        job = start([variables | CONNECT_AT_ONCE] * 3, release=release)
        join(job.ranks, "world")
        sums.append([job.all_reduce("world", "bf16", count) for count in counts])
        ask_all(job.ranks, "destroy world")
        job.finish(network)
        assert f"NCCL version {release}" in job.ranks[0].log()
        assert "Connected all rings" in job.ranks[0].log()
        plans.append([plan(rank) for rank in job.ranks])
    assert plans[1] == plans[0]
    for expected, found in zip(*sums, strict=True):
        assert_same_bytes(found, expected)
