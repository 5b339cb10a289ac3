"""Python and the command on the folders of save_checkpoint in C++."""

import json
import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import gradwire
import libtorch_program
import numpy as np
import pytest
from cli_testing import run

pytestmark = [pytest.mark.slow, pytest.mark.mpi, libtorch_program.needs_mpi]

type Save = Callable[[str, int], None]


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    target = tmp_path_factory.mktemp("saving") / "job"
    return libtorch_program.build_without_libtorch("tests/python/saving_job.cc", target)


@pytest.fixture
def save(program: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Save:
    monkeypatch.chdir(tmp_path)
    return lambda folder, saves: libtorch_program.launch([program, folder, saves], "01")


def steps_in(folder: str) -> int:
    (steps,) = np.unique(np.concatenate([x.ravel() for x in gradwire.load(folder).values()]))
    return int(steps)


def test_an_averagers_weights_are_named_and_compressed_and_info_shows_the_step(save: Save) -> None:
    save("run", 3)
    found = {name: (x.dtype, x.shape) for name, x in gradwire.load("run").items()}
    assert found == {"layer.weight": ("f4", (128, 64)), "layer.bias": ("f4", (128,))}
    assert steps_in("run") == 3
    assert Path("run/checkpoint-3.model.gw").stat().st_size < 4 * 128 * 64
    assert b"run: checkpoint of step 3\n" in run("info", "run").stdout
    shown = json.loads(run("info", "--json", ".").stdout)
    assert shown["checkpoints"] == [{"folder": "./run", "step": 3}]


def test_all_readers_judge_a_partial_copy_alike(save: Save) -> None:
    save("run", 1)
    for name in ("backup", "mixed"):
        shutil.copytree("run", name)
    save("run", 1)
    shutil.copy("run/checkpoint-2.model.gw", "backup")
    with pytest.warns(UserWarning, match="checkpoint-2.training.gw is missing"):
        assert steps_in("backup") == 1
    run("verify", "backup", warns="a newer checkpoint is passed over")

    shutil.copy("run/checkpoint-2.model.gw", "mixed/checkpoint-1.model.gw")
    with pytest.raises(gradwire.CorruptError, match="of another save"):
        gradwire.load("mixed")
    run("verify", "mixed", code=3, warns="of another save")

    Path("run/checkpoint-2.state-0-1.gwav").unlink()
    assert steps_in("run") == 2
    run("verify", "run", code=3, warns="checkpoint-2.state-0-1.gwav is missing")


def test_the_command_finds_checkpoints_at_any_depth_and_the_files_beside_them(save: Save) -> None:
    save("runs", 1)
    save("runs/a/best", 2)
    # This is no checkpoint, although its archive has the name of one.
    Path("runs/a/checkpoint-5.model").write_text("It is the user's.")
    run("compress", "--rm", "runs/a/checkpoint-5.model")
    assert run("verify", "runs").stdout.count(b": ok") == 5
    run("decompress", "runs", "-o", "out/")
    written = {str(path) for path in Path("out").rglob("*") if path.is_file()}
    assert {name.removesuffix(".safetensors") for name in written} == {
        "out/checkpoint-1.model",
        "out/a/checkpoint-5.model",
        "out/a/best/checkpoint-2.model",
    }
    run("decompress", "runs", "-o", "model.safetensors")

    before = set(Path("runs").rglob("*"))
    run("decompress", "--rm", "runs/a", code=1, warns="--rm would leave a checkpoint")
    assert set(Path("runs").rglob("*")) == before
    os.truncate("runs/a/best/checkpoint-2.state-0-0.gwav", 100)
    run("verify", "runs", code=3, warns="checkpoint-2.state-0-0.gwav is damaged")


def test_weights_that_were_copied_out_of_checkpoints_are_plain_archives(save: Save) -> None:
    Path("export").mkdir()
    for number in (1, 2):
        save("run", 1)
        shutil.copy(f"run/checkpoint-{number}.model.gw", "export")
    assert run("verify", "export").stdout.count(b": ok") == 2
    run("decompress", "export", "-o", "out/")
    assert len(list(Path("out").iterdir())) == 2


@pytest.mark.filterwarnings("error")
def test_python_and_the_command_read_beside_a_job_that_saves(save: Save, program: Path) -> None:
    save("run", 1)
    command = ["mpirun", "-n", "1", program, "run", str(2**20)]
    with subprocess.Popen(command, env=os.environ | libtorch_program.OPEN_MPI) as job:
        try:
            while steps_in("run") == 1:
                assert job.poll() is None
            steps = [steps_in("run") for _ in range(1000)]
            for _ in range(30):
                run("verify", ".")
                run("decompress", "-f", "run", "-o", "model.safetensors")
            assert job.poll() is None
        finally:
            job.terminate()
    assert steps == sorted(steps)
