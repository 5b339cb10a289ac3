"""The history under real limits on memory and file descriptors.

Tests that count references need real time: the plugin sends data whole if a reply is late, and the
kernel reclaims the history's pages when other programs need memory.
"""

import contextlib
import os
import resource
import subprocess
import sys

import pytest
from plugin_testing import ALWAYS, PATH

from testbed.cgroups import memory_limit
from testbed.nccl.weights_rank import WeightsRank

pytestmark = pytest.mark.slow
MIB = 2**20


@pytest.fixture
def cleanup():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def start(cleanup):
    def start(prefix=(), **variables):
        return cleanup.enter_context(WeightsRank(variables, prefix, PATH))

    return start


@pytest.fixture
def cgroup(cleanup):
    """The prefix for a limit of 200 MiB."""
    try:
        return cleanup.enter_context(memory_limit(200 * MIB))
    except OSError as error:
        pytest.skip(f"needs root and a memory cgroup: {error}")


def share_of_references(rank, size, steps=4):
    """Return it for the step that follows those."""
    rank.call("train", size, steps)
    before = rank.record()["forms"]["references"]
    rank.call("train", size, 1)
    return (rank.record()["forms"]["references"] - before) / size


def assert_gains_in_full(rank, size):
    """Under a cgroup the kernel may take a segment at any time, which is then stored again."""
    rank.call("train", size, 4)
    before = rank.record()["forms"]["references"]
    for steps in (1, 2):
        rank.call("train", size, 1)
        record = rank.record()
        missing = steps * size - (record["forms"]["references"] - before)
        late = record["losses"].get("peer_is_behind", {"bytes": 0})["bytes"]
        assert missing <= record["history"]["given_back_bytes"] + late
    # This floor holds whatever the plugin reports. A busy machine may cost one and a half steps.
    assert record["forms"]["references"] - before >= size / 2, record


@pytest.mark.realtime
@pytest.mark.parametrize("has_peer_left", [False, True])
def test_a_job_may_take_its_memory_at_once(start, cgroup, has_peer_left):
    rank = start(cgroup, **ALWAYS)
    rank.call("train", 44 * MIB, 3)
    history = rank.record()["history"]  # The kernel may have taken segments already.
    assert history["held_bytes"] + history["given_back_bytes"] > 32 * MIB
    if has_peer_left:
        rank.call("close", "sender")
    rank.call("allocate", 168 * MIB)
    if not has_peer_left:
        rank.call("train", 44 * MIB, 1)
        assert rank.record()["history"]["given_back_bytes"] > 16 * MIB
        rank.call("free")
        rank.record()
        assert share_of_references(rank, 44 * MIB) > 0.5


def test_a_job_may_take_the_memory_of_cached_file_names_at_once(start, cgroup, tmp_path):
    """Each failed look-up on a disk leaves a dentry, and these fill most of the cgroup."""
    look_up = "import os\nfor i in range(350_000): os.access(f'{i:0200}', os.F_OK)"
    (folder := tmp_path / "empty").mkdir()
    subprocess.run([*cgroup, sys.executable, "-c", look_up], cwd=folder, check=True)
    rank = start(cgroup, **ALWAYS)
    rank.call("train", 44 * MIB, 3)
    rank.call("allocate", 168 * MIB)
    rank.call("train", 44 * MIB, 1)
    folder.rmdir()  # This frees the remaining dentries.


@pytest.mark.realtime
def test_a_cgroups_budget_is_shared_by_its_live_ranks_and_no_others(start, cgroup):
    start(**ALWAYS).call("train", 64 * MIB, 3)
    first, second = start(cgroup, **ALWAYS), start(cgroup, **ALWAYS)
    second.call("connect")
    assert_gains_in_full(first, 24 * MIB)
    history = second.record()["history"]
    assert (history["limit"]["kind"], history["limit"]["bytes"]) == ("cgroup", 200 * MIB)
    assert history["budget"]["ranks"] == 2
    # The kernel may have taken segments since. A later record has counted all of them.
    given_back = first.record()["history"]["given_back_bytes"]
    assert history["budget"]["used_bytes"] >= 24 * MIB - given_back
    first.close()
    assert second.record()["history"]["budget"]["ranks"] == 1
    assert_gains_in_full(second, 24 * MIB)


def test_a_job_stays_within_a_limit_that_slurm_only_polls(start):
    rank = start(SLURM_JOB_ID="1", SLURM_MEM_PER_NODE="110", **ALWAYS)
    rank.call("train", 80 * MIB, 4)
    assert rank.memory_bytes()[1] < 110 * MIB
    record = rank.record()
    assert record["forms"]["references"] > 0
    assert "Slurm's limit of 115.3 MB" in record["summary"]
    assert 1 <= record["history"]["budget"]["suggested_bytes"] / (80 * MIB) <= 1.3


def test_the_history_leaves_the_job_its_address_space(start):
    rank = start(**ALWAYS)
    rank.call("train", MIB, 3)
    rank.record()  # By then the background threads have mapped their heaps.
    limit = rank.memory_bytes()[0] + 300 * MIB
    resource.prlimit(rank.process.pid, resource.RLIMIT_AS, (limit, limit))
    rank.call("train", 140 * MIB, 3)
    assert rank.record()["history"]["limit"]["kind"] == "address_space"
    rank.call("allocate", 180 * MIB)


@pytest.mark.realtime
@pytest.mark.parametrize("sockets", ["1", "16"])
def test_the_history_works_with_more_than_half_of_the_descriptors_in_use(start, sockets):
    rank = start(["prlimit", "--nofile=1024"], GRADWIRE_NCCL_SOCKETS=sockets, **ALWAYS)
    rank.call("keep_files_open", 520)
    assert share_of_references(rank, 2 * MIB) == 1
    if sockets == "16":
        assert rank.record()["sockets"] == {"count": 1, "reason": "few_descriptors"}


@pytest.mark.realtime
def test_the_last_descriptors_stay_with_the_job_until_it_closes_files(start):
    rank = start(["prlimit", "--nofile=1024"], **ALWAYS)
    rank.call("connect")
    rank.call("keep_files_open", 970)
    rank.call("train", 2 * MIB, 5)
    record = rank.record()
    assert record["losses"]["no_control_socket"]["bytes"] == 8 * MIB  # The first step is new.
    assert "file descriptors" in record["summary"]
    rank.call("keep_files_open", 0)
    assert share_of_references(rank, 2 * MIB) == 1


def test_optional_sockets_give_way_to_further_connections(start):
    """On NCCL's sockets, both ends of a connection take two descriptors together."""
    rank = start(["prlimit", "--nofile=256"])
    rank.call("add_connections", 115)
    assert rank.record()["received_bytes"] == 115 * 2**19


def test_optional_sockets_give_way_to_the_jobs_files(start):
    rank = start(["prlimit", "--nofile=256"])
    rank.call("add_connections", 20)
    for files in range(40, 201, 40):
        rank.call("keep_files_open", files)
        rank.record()  # The plugin looks at its descriptors before it renews this.
    rank.call("train", 2 * MIB, 3)
    assert len(os.listdir(f"/proc/{rank.process.pid}/fd")) > 240


@pytest.mark.realtime
def test_a_rebuilt_connection_continues_the_history(start):
    rank = start(**ALWAYS)
    for _ in range(20):
        rank.call("train", 2 * MIB, 1, 1)
        rank.call("close", "sender", "receiver")
    record = rank.record()
    assert record["forms"]["deltas"] >= 17 * 2 * MIB
    assert record["history"]["resent_bytes"] == 0
