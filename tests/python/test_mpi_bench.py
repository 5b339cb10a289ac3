import os
import subprocess
import sys

import numpy as np
import pytest
from skips import needs_program

from testbed import ROOT

BUILD = ROOT / "build/release"
pytestmark = pytest.mark.slow


@pytest.fixture
def bench(tmp_path):
    """Return a function that runs the benchmark on 1 MiB of seeded gradients."""
    needs_program("mpiexec")
    if not (BUILD / "libgradwire_mpi.a").exists():
        pytest.skip("needs MPI")
    pytest.importorskip("torch")
    files = pytest.importorskip("safetensors.numpy")
    gradient = np.random.default_rng(0).standard_normal((300, 1000), np.float32)
    files.save_file({"w": gradient}, tmp_path / "gpt2-f32.safetensors")

    def run(*options):
        command = [sys.executable, "-m", "bench.mpi", "--mib=1", "--jobs=1", "--calls=1"]
        command += ["--data=f32", f"--captures={tmp_path}", f"--output={tmp_path}/report.md"]
        subprocess.run([*command, *options], cwd=ROOT, check=True)
        lines = (tmp_path / "report.md").read_text().splitlines()
        return [line.strip("| ").split(" | ") for line in lines if "| f32 |" in line]

    return run


def test_speed_ups_are_over_the_faster_of_plain_and_tuned_mpi(bench):
    if os.geteuid() or subprocess.run(["unshare", "--net", "true"], check=False).returncode:
        pytest.skip("needs root and network namespaces")
    speed_ups, times = bench("--links=1gbit", "--nodes=2")
    assert speed_ups[:3] == times[:3] == ["2", "f32", "1 Gbit/s"]
    plain, tuned, *ours = map(float, times[3:])
    # Times are rounded to one decimal, and speed-ups to two.
    for speed_up, own in zip(map(float, speed_ups[3:]), ours, strict=True):
        assert speed_up >= (min(plain, tuned) - 0.05) / (own + 0.05) - 0.005
        assert speed_up <= (min(plain, tuned) + 0.05) / (own - 0.05) + 0.005


def test_a_build_gives_the_same_bits_as_itself_within_one_node(bench):
    rows = bench(f"--baseline={BUILD}")
    assert [row[1] for row in rows] == ["`MPI_Allreduce`", "Default", "Level 2 with shapes", "DGC"]
