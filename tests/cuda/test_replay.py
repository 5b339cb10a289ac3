import subprocess
import sys

import pytest

from bench.nccl.replay.recording import SIMPLE_RING_BYTES, Transfer
from testbed import ROOT


@pytest.mark.parametrize(
    ("kind", "ring_bytes", "replies", "expected"),
    [
        ("all_reduce", SIMPLE_RING_BYTES, 8, [0, 0, 1, 2, 4, 4, 5, 6]),
        ("all_gather", SIMPLE_RING_BYTES, 8, [0, 0, 2, 2, 4, 4, 6, 6]),
        ("all_reduce", 512 << 10, 8, [0, 1, 2, 3, 4, 5, 6, 7]),
        ("broadcast", SIMPLE_RING_BYTES, 0, [0] * 8),
    ],
)
def test_a_send_waits_for_the_receives_that_the_kernel_needs(kind, ring_bytes, replies, expected):
    transfer = Transfer(kind, ring_bytes, ([(0, 16)] * 8, [(0, 16)] * replies))
    assert [transfer.prior_receives(send) for send in range(8)] == expected


@pytest.mark.usefixtures("sweep")
def test_a_recorded_job_is_replayed_through_both_transports_and_checked(two_hosts, tmp_path):
    if two_hosts().prefixes is None:
        pytest.skip("needs root and network namespaces")
    pytest.importorskip("torch")
    from testbed.training.task import Task

    command = [sys.executable, "-m", "bench.nccl.replay", "--jobs=ddp", "--model=small"]
    command += ["--steps=1", "--repeats=1", "--link=unshaped", f"--recordings={tmp_path}"]
    command += ["--contenders", "gradwire,GRADWIRE_NCCL_COMPRESS=always"]
    output = subprocess.check_output(command, cwd=ROOT, text=True)
    rows = [line.split() for line in output.splitlines() if line.startswith("DDP")]
    plain, coded = float(rows[0][4]), float(rows[1][5])
    # Each of two ranks sends as many bytes as its bf16 gradient has. Headers add up to 5%, and TCP
    # may send some segments twice.
    megabytes = sum(2e-6 * p.numel() for p in Task("small", 0, 0, False, None).model().parameters())
    assert megabytes - 0.01 < plain < 1.2 * megabytes
    assert coded < 0.85 * plain
    # One core cannot work for longer than the step takes. The margin is for rounding.
    assert 0 < float(rows[0][7]) * megabytes < float(rows[0][5]) + 1

    # Host 0 now expects other bytes in its last message than host 1 sends.
    plan = tmp_path / "small-ddp-3/0.plan"
    *words, _, size, prior = plan.read_text().split()
    plan.write_text(" ".join([*words, "0", size, prior]))
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "the message at byte 0 differs" in done.stderr
