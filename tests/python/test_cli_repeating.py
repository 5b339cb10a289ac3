"""After a kill or a full disk, the same command finishes the job and leaves nothing else behind."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import gradwire
import numpy as np
import pytest
from cli_testing import TOOL, model, run, snapshot
from killing import is_stopped_at_operation

INDEX = "model.safetensors.index.json"


def write_model(folder, seed):
    Path(folder, "sub").mkdir(parents=True)
    random = np.random.default_rng(seed)
    shards = {name: f"model-{k:05}-of-00002.safetensors" for k, name in enumerate("ab", 1)}
    for name, shard in shards.items():
        Path(folder, shard).write_bytes(model({name: random.standard_normal((40, 40), "f4")}))
    Path(folder, INDEX).write_text(f'{{"weight_map": {shards}}}'.replace("'", '"'))
    Path(folder, "sub/notes").write_text(str(seed))


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    folder = tmp_path_factory.mktemp("start")
    for seed, name in enumerate(("old", "new")):
        write_model(folder / name, seed)
        np.save(folder / f"{name}.npy", np.arange(3000.0) + seed)
        run("delta", "--chain", folder / "store", folder / name, "--anchor-every", 1)
    run("compress", folder / "new", "-o", folder / "packed")
    run("delta", folder / "old", folder / "new", "-o", folder / "deltas")
    run("delta", folder / "old.npy", folder / "new.npy", "-o", folder / "delta.gw")
    return folder


def state_of(folder):
    """A manifest counts its changes, and the files of a rewound version have random tags."""
    found = {}
    for path in sorted(folder.rglob("*")):
        if path.is_file() and path.parent.name != "store":
            found[str(path.relative_to(folder))] = path.read_bytes()
    names = [name.split(".") for name in os.listdir(folder / "store")]
    found["store"] = sorted((name[0], name[-2]) for name in names)
    return found


@pytest.mark.slow
@pytest.mark.parametrize("failure", ["kill", "full disk"])
@pytest.mark.parametrize(
    "command",
    [
        "compress new -o out",
        "compress --rm new -o out",
        "compress --rm new --budget 6K -o out",
        "compress --rm new",
        "compress -f --rm old -o packed",
        "compress --rm old.npy new.npy",
        "decompress --rm packed -o out",
        "delta old new -o out",
        "apply old deltas -o out",
        "apply --in-place old.npy delta.gw",
        "delta --chain store old --version 2 --anchor-every 1",
        "delta --chain store old --version 1 --rewind",
        "checkout store -o out/",
        "checkout -f store -o old/",
        "checkout store -o out.safetensors",
        "prune store --keep 1",
    ],
)
@pytest.mark.exhaustive(
    except_for=[
        "compress new -o out-kill",
        "compress --rm new -o out-kill",
        "compress -f --rm old -o packed-kill",
        "checkout store -o out/-full disk",
        "checkout -f store -o old/-kill",
        "checkout store -o out.safetensors-full disk",
        "prune store --keep 1-full disk",
    ]
)
def test_a_command_is_finished_by_repeating_it(start, tmp_path, monkeypatch, command, failure):
    def in_new_copy(name):
        monkeypatch.chdir(shutil.copytree(start, tmp_path / name))
        return Path.cwd()

    def repeat():
        return subprocess.run([TOOL, *command.split()], capture_output=True, check=False)

    folder = in_new_copy("whole")
    assert repeat().returncode == 0
    expected = state_of(folder)
    for count in range(1, 999):
        folder = in_new_copy(str(count))
        if not is_stopped_at_operation([TOOL, *command.split()], count, failure):
            break
        if "--rm" not in command or state_of(folder) != expected:  # else no input is left
            done = repeat()
            assert done.returncode == 0, (count, done.stderr)
        assert state_of(folder) == expected, count
        if "--chain" in command or "prune" in command:
            run("verify", "store")
        shutil.rmtree(folder)
    assert count > 3


def test_an_incomplete_model_is_not_completed_from_an_older_output(start, tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(start, tmp_path / "copy"))
    Path("old/model-00001-of-00002.safetensors").unlink()
    run("compress", "-f", "--rm", "old", "-o", "packed", code=3, warns="is missing")


@pytest.mark.parametrize("method", ["", "--method qsgd", "--budget 30%", "--max-error 0.1"])
@pytest.mark.parametrize("flags", ["", "-f", "--rm"])
@pytest.mark.parametrize(("pattern", "name"), [("g/*", "g/{}.npy"), ("step-*", "step-{}/g.npy")])
def test_a_repeated_glob_takes_the_new_file(tmp_path, pattern, name, flags, method):
    for step in range(3):
        path = tmp_path / name.format(step)
        path.parent.mkdir(exist_ok=True)
        values = np.random.default_rng(step).standard_normal((128, 128), np.float32)
        np.save(path, values)
        line = [TOOL, "compress", *flags.split(), *method.split(), *sorted(tmp_path.glob(pattern))]
        done = subprocess.run(line, capture_output=True, check=False)
        assert path.with_suffix(".npy.gw").exists(), done.stderr
        assert path.exists() == (flags != "--rm")
        (restored,) = gradwire.load(f"{path}.gw").values()
        assert np.array_equal(restored, values) == (not method)
    assert len(list(tmp_path.rglob("*.gw"))) == 3
    assert not list(tmp_path.rglob(".gradwire*"))


@pytest.mark.parametrize("command", ["compress", "decompress"])
def test_an_incomplete_model_does_not_stop_other_folders(tmp_path, command):
    folders = [tmp_path / "incomplete", tmp_path / "whole"]
    for seed, folder in enumerate(folders):
        write_model(folder, seed)
    if command == "decompress":
        run("compress", "--rm", *folders)
    next(folders[0].glob("model-00002*")).unlink()
    before = snapshot(folders[0])
    run(command, "--rm", *folders, code=3, warns="is missing")
    assert snapshot(folders[0]) == before
    suffix = ".gw" if command == "compress" else ".safetensors"
    assert [path.suffix for path in folders[1].glob("model-*")] == [suffix] * 2


@pytest.mark.slow
@pytest.mark.parametrize("pruner", ["command", "python"])
def test_a_store_that_has_filled_its_disk_can_be_pruned(start, tmp_path, pruner):
    namespace = ["unshare", "--map-root-user", "--mount", "sh", "-ec"]
    mount = f"mount -t tmpfs -o size=256k tmpfs {tmp_path}"
    if subprocess.run([*namespace, mount], check=False).returncode != 0:
        pytest.skip("cannot mount a small disk")
    prune = f"{TOOL} prune store --keep 1"
    if pruner == "python":
        prune = f"{sys.executable} -c 'import gradwire as g; g.WeightPublisher(\"store\").prune(1)'"
    script = f"""{mount}; cd {tmp_path}; cp -r {start}/store .; cat /dev/zero > logs || true
        {prune}; {TOOL} verify store"""
    done = subprocess.run([*namespace, script], capture_output=True, check=True)
    assert b"ok, 1 versions" in done.stdout


@pytest.mark.slow
def test_save_removes_what_a_killed_save_has_left(tmp_path):
    script = "import gradwire, os, sys; os.fsync = os._exit; gradwire.save({'w': 1.0}, sys.argv[1])"
    subprocess.run([sys.executable, "-c", script, tmp_path / "x.gw"], check=False)
    assert [name[:10] for name in os.listdir(tmp_path)] == [".gradwire-"]
    gradwire.save({"w": np.ones(3)}, tmp_path / "x.gw")
    assert os.listdir(tmp_path) == ["x.gw"]
