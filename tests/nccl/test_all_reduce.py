"""NCCL's all-reduce has the same plan and the same bits with the plugin as with its own sockets."""

import subprocess

import pytest
from nccl.jobs import CLI, SOCKET, Job, assert_same_bytes, gradwire, plan, protocols, reported_share

from testbed.links import INTERFACE
from testbed.nccl.ranks import ask_all, join

# The counts give empty slices, odd tails, and more slices than a connection has slots. Small sums
# come between large ones, so that a connection changes protocol where NCCL may choose.
OPERATIONS = [
    ("bf16", 1),
    ("bf16", 5_000_001),
    ("bf16", 32),
    ("f16", 400_003),
    ("f32", 2049),
    ("f32", 700_001),
    ("autocast", 600_000),
    ("u8", 3),
    ("u8", 1_000_001),
    ("bf16", 70_001),
]


def all_sums(job, network):
    join(job.ranks, "world")
    sums = [job.all_reduce("world", kind, count) for kind, count in OPERATIONS]
    ask_all(job.ranks, "destroy world")
    job.finish(network)
    return sums, [plan(rank) for rank in job.ranks]


def protocol_variables(protocol):
    return {"NCCL_PROTO": protocol} if protocol else {}


@pytest.fixture(scope="module")
def assert_equals_socket(tmp_path_factory):
    results = {}

    def check(job, protocol=None):
        key = len(job.ranks), protocol
        if key not in results:
            variables = [SOCKET | protocol_variables(protocol)] * len(job.ranks)
            with Job(tmp_path_factory.mktemp("socket"), variables) as plain:
                results[key] = all_sums(plain, "Socket")
        (sums, plans), (expected_sums, expected_plans) = all_sums(job, "gradwire"), results[key]
        assert plans == expected_plans
        for found, expected in zip(sums, expected_sums, strict=True):
            assert_same_bytes(found, expected)

    return check


@pytest.mark.parametrize("ranks", [2, 3])
def test_the_protocols_that_nccl_chooses(start_either, assert_equals_socket, ranks):
    job = start_either([gradwire(compress="always", report="json")] * ranks)
    assert_equals_socket(job)
    assert protocols(job.ranks[0]) == {"LL", "SIMPLE"}
    # Most of the bytes are bf16, which compresses to less than 0.7.
    assert all(reported_share(rank) < 0.8 for rank in job.ranks)


@pytest.mark.parametrize(
    ("ranks", "protocol", "settings"),
    [
        (4, "Simple", {}),
        (2, "LL", {}),
        (2, "LL", {"sockets": 4, "threads": 3}),
        (2, "LL128", {"sockets": 4, "threads": 3}),
    ],
    ids=str,
)
def test_one_protocol(start_either, assert_equals_socket, ranks, protocol, settings):
    job = start_either(
        [gradwire(compress="always", report="json", **settings) | protocol_variables(protocol)]
        * ranks
    )
    assert_equals_socket(job, protocol)
    assert protocols(job.ranks[0]) == {protocol.upper()}
    assert reported_share(job.ranks[0]) < 0.8


@pytest.mark.parametrize(
    "settings",
    [
        ({}, {}),
        (
            {"compress": "never", "sockets": 1, "threads": 3},
            {"compress": "always", "sockets": 5, "threads": 1},
        ),
    ],
    ids=["defaults", "different on each rank"],
)
def test_settings(start_either, assert_equals_socket, settings):
    assert_equals_socket(start_either([gradwire(**own) for own in settings]))


def test_ipv6(start, two_hosts):
    hosts = two_hosts()
    if hosts.prefixes is None:
        pytest.skip("needs root and network namespaces, because NCCL does not use ::1")
    for host, prefix in enumerate(hosts.prefixes):
        for change in ["flush", f"add fd00::{host + 1}/64 nodad"]:  # No IPv4 address is left.
            subprocess.run([*prefix, "ip", "addr", *change.split(), "dev", INTERFACE], check=True)
    job = start([gradwire(sockets=2) | hosts.variables] * 2, hosts.prefixes)
    join(job.ranks, "world")
    job.all_reduce("world", "bf16", 1_000_001)  # A sum of two terms has only one right result.
    ask_all(job.ranks, "destroy world")
    job.finish("gradwire")


def test_the_command_selects_the_plugin(start, assert_equals_socket):
    assert_equals_socket(start([{}] * 2, [[CLI, "nccl", "--force", "--"]] * 2))
