"""examples/libtorch, built outside the checkout against an installed copy, with a narrow model."""

import gzip
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import gradwire
import numpy as np
import pytest
from libtorch_program import BUILD, OPEN_MPI
from safetensors.numpy import load_file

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


def tensors_in(folder):
    return {name: values.tobytes() for name, values in gradwire.load(folder).items()}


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


def test_a_checkpoint_of_another_format_is_not_taken_for_none(train, tmp_path):
    (tmp_path / "width4-rank0.pt").write_bytes(b"weights")
    done = train("--steps", 1, "--checkpoint", tmp_path, succeeds=False)
    assert f"cannot resume from {tmp_path}/width4-rank0.pt" in done.stderr


def vgg16(width):
    """This is the model of vgg.h."""
    nn, layers, inputs = torch.nn, [], 1
    for factor, count in [(1, 2), (2, 2), (4, 3), (8, 3), (8, 3)]:
        for _ in range(count):
            convolution = nn.Conv2d(inputs, inputs := factor * width, 3, padding=1)
            layers += [convolution, nn.BatchNorm2d(inputs), nn.ReLU()]
        layers.append(nn.MaxPool2d(2))
    layers += [nn.Flatten(), nn.Linear(inputs, 64 * width), nn.ReLU()]
    layers += [nn.Linear(64 * width, 64 * width), nn.ReLU(), nn.Linear(64 * width, 10)]
    return nn.Sequential(*layers)


def test_python_and_the_command_open_a_checkpoint(train, project, tmp_path):
    printed = train("dgc(warmup=0)", "--steps", 60, "--checkpoint", tmp_path).stdout
    folder, model = tmp_path / "width4", vgg16(4).eval()
    for name in ("checkpoint-2.unfinished", "checkpoint-2.model.gw"):
        (folder / name).write_text("A killed save has left this.")
    model.load_state_dict(gradwire.load(folder, framework="torch"))
    pixels = np.fromfile(project / "t10k-images-idx3-ubyte", np.uint8, offset=16)
    labels = np.fromfile(project / "t10k-labels-idx1-ubyte", np.uint8, offset=8)
    images = torch.nn.functional.pad(torch.from_numpy(pixels).view(-1, 1, 28, 28), [2] * 4)
    logits = model((images.float() - 73) / 90)
    accuracy = 100 * (logits.argmax(1).numpy() == labels).mean()
    assert accuracy > 20
    assert f"test accuracy {accuracy:.2f}%" in printed

    command, output = BUILD / "gradwire", tmp_path / "model.safetensors"
    shown = run(command, "info", folder).stdout
    assert "1.running_mean" in shown
    assert "optimizer0.0.weight.momentum_buffer" in shown
    assert run(command, "verify", folder).stdout.count(": ok") == 2
    run(command, "decompress", folder, "-o", output)
    assert {k: v.tobytes() for k, v in load_file(output).items()} == tensors_in(folder)
    assert "--rm" in run(command, "decompress", folder, "--rm", succeeds=False).stderr
    state = folder / "checkpoint-1.state-0-1.gwav"
    state.write_bytes(state.read_bytes()[1:])
    assert f"{state} is damaged" in run(command, "verify", folder, succeeds=False).stderr


def test_python_says_how_to_convert_a_folder_of_0_18(tmp_path):
    (tmp_path / "checkpoint.gwck").write_bytes(b"GWCK")
    with pytest.raises(gradwire.UnsupportedError, match="call load_checkpoint and save_checkpoint"):
        gradwire.load(tmp_path)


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
