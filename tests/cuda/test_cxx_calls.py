"""gradwire/cuda.h under NCCL, from programs without Python."""

import re
import subprocess

import pytest

from testbed import ROOT


def run_ranks_of(source, nodes, per_node):
    command = [ROOT / "scripts/cuda_program.sh", source, str(nodes), str(per_node)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize(("nodes", "per_node"), [(2, 2), (3, 1), (2, 1), (3, 2)])
@pytest.mark.exhaustive(except_for=["2-2", "3-1"])
def test_the_collectives(nodes, per_node):
    printed = run_ranks_of("tests/cuda/collectives_test.cc", nodes, per_node)
    assert printed.count("[  PASSED  ]") == nodes * per_node


@pytest.mark.parametrize(
    ("nodes", "spec", "gain", "outcome"),
    [
        (2, "lossless", 5, "sent 84% of the bytes"),
        (1, "lossless", 5, "all ranks are on one node"),
        (2, "dgc(keep=0.02,warmup=10)", 3, "warmup=10) sent 1%"),
    ],
)
def test_the_example_trains(nodes, spec, gain, outcome, monkeypatch):
    monkeypatch.setenv("SPEC", spec)
    printed = run_ranks_of("examples/cuda_train/train.cu", nodes, 2 // nodes)
    first, last = (re.findall(rf"step {step}: loss ([\d.]+)", printed) for step in (1, 30))
    assert max(map(float, last)) < min(map(float, first)) / gain
    assert printed.count(outcome) == 2


@pytest.mark.mpi  # An installation has MPI's library too.
def test_nvcc_compiles_the_example_against_an_installation(tmp_path):
    cuda, prefix = ROOT / "build/nvcc/nvidia/cu13", tmp_path / "prefix"
    nccl, cccl = ROOT / "build/nvidia/nvidia/nccl", ROOT / "build/nvidia/nvidia/cu13/include"
    options = [f"-DCMAKE_PREFIX_PATH={prefix};{nccl}", f"-DCMAKE_CUDA_COMPILER={cuda}/bin/nvcc"]
    options.append(f"-DCMAKE_CUDA_FLAGS=-isystem {cccl} -L{cuda}/lib")  # These are wheels' folders.
    for command in (
        ["--install", ROOT / "build/release", "--component", "library", "--prefix", prefix],
        ["-GNinja", "-S", ROOT / "examples/cuda_train", "-B", tmp_path, *options],
        ["--build", tmp_path],
    ):
        subprocess.run(["cmake", *command], check=True)
    done = subprocess.run([tmp_path / "cuda_train"], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (1, "cuda_train: name a file for NCCL's id\n")
