import os
import subprocess
import sys

import numpy as np
import pytest
from skips import needs_program

from testbed import ROOT

BUILD = ROOT / "build/release"
pytestmark = [pytest.mark.slow, pytest.mark.mpi]
# Whether a call is coded depends on the measured link. On this one, coding pays by a wide margin.
SLOW_LINK = "20mbit"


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

    def run(*options, module="bench.mpi", marker="| f32 |"):
        command = [sys.executable, "-m", module, "--mib=1"]
        command += ["--seconds=0", "--largest=1"] if module.endswith("means") else ["--calls=1"]
        command += ["--data=f32", f"--captures={tmp_path}", f"--output={tmp_path}/report.md"]
        subprocess.run([*command, *options], cwd=ROOT, check=True)
        lines = (tmp_path / "report.md").read_text().splitlines()
        return [line.strip("| ").split(" | ") for line in lines if marker in line]

    return run


def needs_namespaces():
    if os.geteuid() or subprocess.run(["unshare", "--net", "true"], check=False).returncode:
        pytest.skip("needs root and network namespaces")


@pytest.mark.realtime
def test_nodes_whose_ranks_are_dealt_in_turn_send_as_one_rank_each(bench):
    needs_namespaces()
    if "open-mpi" not in subprocess.check_output(["mpiexec", "--version"], text=True):
        pytest.skip("needs Open MPI")
    options = ["--layouts=2x3:cyclic", f"--link={SLOW_LINK}"]
    rows = bench(*options, module="bench.mpi.layouts", marker="| 2 x 3, in turn |")
    buffers, speed_ups, times = ([float(cell) for cell in row[1:]] for row in rows)
    *of_mpi, default, by_rank, dgc, dgc_by_node = buffers
    # Two nodes swap one buffer. Level 0 leaves 0.84 of normal values, and headers add a little.
    assert 1 <= min(of_mpi) < 1.1
    assert 0.8 < default < 0.9 < by_rank
    assert dgc_by_node < dgc
    assert speed_ups[1] == pytest.approx(min(times[: len(of_mpi)]) / times[-3], rel=0.05, abs=0.01)


def test_speed_ups_are_over_the_faster_of_plain_and_tuned_mpi(bench):
    needs_namespaces()
    speed_ups, times = bench("--jobs=1", "--links=1gbit", "--nodes=2")
    assert speed_ups[:3] == times[:3] == ["2", "f32", "1 Gbit/s"]
    plain, tuned, *ours = map(float, times[3:])
    # Times are rounded to one decimal, and speed-ups to two.
    for speed_up, own in zip(map(float, speed_ups[3:]), ours, strict=True):
        assert speed_up >= (min(plain, tuned) - 0.05) / (own + 0.05) - 0.005
        assert speed_up <= (min(plain, tuned) + 0.05) / (own - 0.05) + 0.005


@pytest.mark.realtime
def test_means_are_timed_by_size_and_are_coded_on_a_slow_link(bench, tmp_path):
    needs_namespaces()
    # Seven calls try each way once. The 16% that dense values save are within one call's noise.
    files = pytest.importorskip("safetensors.numpy")
    dense = files.load_file(path := tmp_path / "gpt2-f32.safetensors")["w"]
    files.save_file({"w": dense.round()}, path)
    if "open-mpi" not in subprocess.check_output(["mpiexec", "--version"], text=True):
        pytest.skip("needs Open MPI")
    options = ["--jobs=1", f"--links={SLOW_LINK}", "--parts", "node", "choice"]
    one_node, choice = bench(*options, module="bench.mpi.means", marker=" 1 MiB |")
    assert one_node[0] == "1 MiB"
    assert all(float(cell.split()[0]) > 0 for cell in one_node[1:])
    assert choice[:4] == ["f32", "20 Mbit/s", "1 MiB", "1 of 1"]


@pytest.mark.exhaustive
def test_the_c_function_and_the_defaults_recovery_are_timed(tmp_path):
    needs_namespaces()
    if "open-mpi" not in subprocess.check_output(["mpiexec", "--version"], text=True):
        pytest.skip("needs Open MPI")
    command = [sys.executable, "-m", "bench.mpi.drop_in", "--jobs=1", "--kib=64"]
    command += [f"--build={BUILD}", f"--output={tmp_path / 'report.md'}"]
    lines = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    ratios = [float(line.split("|")[-2].split()[0]) for line in lines if " to " in line]
    assert len(ratios) == 11
    assert min(ratios) > 0


def test_the_cost_per_tensor_is_a_ratio_for_each_language():
    needs_program("mpiexec")
    if not (BUILD / "libgradwire_mpi.a").exists():
        pytest.skip("needs MPI")
    pytest.importorskip("torch")
    command = [sys.executable, "-m", "bench.methods.tensor_cost", "--steps=1"]
    lines = subprocess.check_output(command, cwd=ROOT, text=True).strip().splitlines()
    rows = [line.strip("| ").split(" | ") for line in lines[2:]]
    assert [(row[1], row[3]) for row in rows] == [("`topk`", "`lossless`"), ("`dgc`", "plain DDP")]
    assert all(float(row[5]) > 0 for row in rows)
