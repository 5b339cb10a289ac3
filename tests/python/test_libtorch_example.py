"""examples/libtorch, built outside the checkout against an installed copy, with a narrow model."""

import gzip
import os
import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from compatibility import releases
from libtorch_program import BUILD, OPEN_MPI

from testbed import ROOT

torch = pytest.importorskip("torch")

IMAGES = Path("/usr/share/datasets/fashion-mnist")
VARIABLES = OPEN_MPI | {"OMP_NUM_THREADS": "1", "VIRTUAL_ENV": sys.prefix}

pytestmark = [
    pytest.mark.slow,
    pytest.mark.mpi,
    pytest.mark.timeout(1200),  # The compiler takes a minute or two of CPU time.
    pytest.mark.skipif(not any(BUILD.glob("libgradwire_mpi.*")), reason="needs a build with MPI"),
    pytest.mark.skipif(not any(IMAGES.glob("*.gz")), reason="needs the data set Fashion-MNIST"),
]


def run(*command, succeeds=True, **variables):
    words, environment = list(map(str, command)), os.environ | VARIABLES | variables
    done = subprocess.run(words, env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode == 0) == succeeds, f"{words}\n{done.stdout}\n{done.stderr}"
    return done


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    folder = tmp_path_factory.mktemp("libtorch")
    shutil.copytree(ROOT / "examples/libtorch", folder / "source")
    run("cmake", "--install", BUILD, "--component", "library", "--prefix", folder / "prefix")
    return folder


@pytest.fixture(scope="module")
def train(project):
    # LibTorch does the work, so optimizing the example would only take time.
    options = [f"-DCMAKE_PREFIX_PATH={project}/prefix", "-DCMAKE_BUILD_TYPE=None"]
    if shutil.which("ccache"):
        options.append("-DCMAKE_CXX_COMPILER_LAUNCHER=ccache")
    run("cmake", "-S", project / "source", "-B", project / "build", *options)
    # With relative paths, ccache finds the object of an earlier run in another folder.
    run("cmake", "--build", project / "build", CCACHE_BASEDIR=str(project))
    for path in IMAGES.glob("*.gz"):
        with gzip.open(path) as file:
            data = file.read(16 + 500 * 28 * 28 if "images" in path.name else 8 + 500)
        if "train" in path.name:
            (project / path.name).write_bytes(gzip.compress(data))
        else:
            (project / path.stem).write_bytes(data)

    def train(*arguments, ranks=2, succeeds=True):
        program = [project / "build/train_vgg", "--data", project, "--width", 4, "--batch", 16]
        return run("mpirun", "-n", ranks, *program, *arguments, succeeds=succeeds)

    return train


def tensors_in(folder, ranks=2):
    """Return the values of a checkpoint's weights and buffers."""
    rest, pieces = (folder / "checkpoint.gwck").read_bytes()[15 + 8 * ranks :], []
    while rest:
        end = 8 + int.from_bytes(rest[:8], "little")
        pieces.append(rest[8:end])
        rest = rest[end:]
    return pieces[3:-1:2]


@pytest.mark.parametrize(("spec", "most_percent"), [("hhuff", 90), ("dgc(warmup=0)", 20)])
def test_it_learns_with_fewer_bytes_and_skips_a_failed_step(train, spec, most_percent):
    done = train(spec, "--steps", 100, "--nan-at", 20)
    assert re.findall(r"skipped step (\d+)", done.stderr) == ["20"]
    assert "gradwire:" not in done.stderr
    # Guessing gives 10%, and so does a model with a NaN.
    assert float(re.search(r"test accuracy ([\d.]+)%", done.stdout)[1]) > 30
    assert 0 < float(re.search(r"sent ([\d.]+)%", done.stdout)[1]) < most_percent


def test_a_resumed_run_is_bit_identical_and_moves_to_more_ranks(train, tmp_path):
    whole, resumed = tmp_path / "whole", tmp_path / "resumed"
    train("dgc(warmup=4)", "--steps", 6, "--checkpoint", whole)
    arguments = ["dgc(warmup=4)", "--checkpoint", resumed, "--steps"]
    train(*arguments, 3)
    halfway = tensors_in(resumed / "width4")
    assert "resuming after step 3" in train(*arguments, 6).stdout
    assert tensors_in(resumed / "width4") == tensors_in(whole / "width4") != halfway
    assert "resuming after step 6" in train(*arguments, 9, ranks=3).stdout


def test_a_checkpoint_with_a_file_per_rank_resumes_and_needs_them_all(train, tmp_path):
    releases.unpack("0.17.0", tmp_path, "train_vgg")
    arguments = ["dgc(warmup=4)", "--width", 1, "--checkpoint", tmp_path, "--steps"]
    missing = tmp_path / "width1-rank1.pt"
    aside = missing.rename(tmp_path / "aside")
    assert f"{missing} is missing" in train(*arguments, 3, succeeds=False).stderr
    aside.rename(missing)
    assert "resuming after step 3" in train(*arguments, 3).stdout
    with zipfile.ZipFile(tmp_path / "width1-rank0.pt") as old:
        expected = [old.read(name) for name in old.namelist() if ".pt/data/" in name]
    assert {*tensors_in(tmp_path / "width1")} <= {*expected}
    done = train(*arguments, 6)
    assert "resuming after step 3" in done.stdout
    assert "gradwire:" not in done.stderr


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["dgc(kep=0.1)"], "kep"),
        (["--steps", "1e3"], "--steps needs a positive integer"),
        (["--data", "no-such-folder"], "dataset-fashion-mnist"),
    ],
)
def test_a_wrong_argument_is_explained(train, arguments, message):
    assert message in train(*arguments, ranks=1, succeeds=False).stderr


def test_a_folder_without_libtorch_is_explained(project, tmp_path):
    options = [f"-DCMAKE_PREFIX_PATH={project}/prefix", f"-DLIBTORCH={tmp_path}"]
    done = run("cmake", "-S", project / "source", "-B", tmp_path, *options, succeeds=False)
    assert "LibTorch was not found" in done.stderr
