"""The oldest and the newest release of NCCL load the plugin and sum through it."""

import pytest
from nccl.jobs import NEWEST, OLDEST, SOCKET, assert_same_bytes, gradwire, plan

from bench.nccl.ranks import ask_all, join

#: NCCL sends the small ones under LL and the large one under Simple.
COUNTS = [32, 3_000_001, 9001]


@pytest.mark.parametrize("release", [OLDEST, NEWEST])
def test_a_release_behaves_as_with_its_own_sockets(start, release):
    sums, plans = [], []
    for network, variables in [("Socket", SOCKET), ("gradwire", gradwire())]:
        job = start([variables] * 3, release=release)
        join(job.ranks, "world")
        sums.append([job.all_reduce("world", "bf16", count) for count in COUNTS])
        ask_all(job.ranks, "destroy world")
        job.finish(network)
        assert f"NCCL version {release}" in job.ranks[0].log()
        plans.append([plan(rank) for rank in job.ranks])
    assert plans[1] == plans[0]
    for expected, found in zip(*sums, strict=True):
        assert_same_bytes(found, expected)
