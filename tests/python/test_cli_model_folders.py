"""An index decides which files are the weights, and no command mixes two models in a folder."""

import json
import os
import shutil
from pathlib import Path

import gradwire
import numpy as np
import pytest
from cli_testing import TOOL, model, run, snapshot
from killing import is_killed_at_change

INDEX = "model.safetensors.index.json"


@pytest.fixture(autouse=True)
def in_scratch_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def weights(seed):
    random = np.random.default_rng(seed)
    return {name: random.standard_normal((20, 20), "f4") for name in "abc"}


def save(folder, state, shards):
    """Write a model as Transformers does."""
    Path(folder).mkdir(exist_ok=True)
    files = {
        name: f"model-{i % shards + 1:05}-of-{shards:05}.safetensors"
        for i, name in enumerate(state)
    }
    if shards == 1:
        files = dict.fromkeys(state, "model.safetensors")
    else:
        Path(folder, INDEX).write_text(json.dumps({"weight_map": files}))
    for file in set(files.values()):
        Path(folder, file).write_bytes(model({n: x for n, x in state.items() if files[n] == file}))


def contents(folder):
    return {path.name: path.read_bytes() for path in Path(folder).glob("[!.]*")}


def command_for(way):
    """Prepare the command that writes the folder "new" to "out/"."""
    if way == "decompress":
        run("compress", "new", "-o", "packed")
        return ["decompress", "packed", "-o", "out/"]
    if way == "apply":
        save("base", weights(2), 1)
        run("delta", "base", "new", "-o", "packed")
        return ["apply", "base", "packed", "-o", "out/"]
    run("delta", "--chain", "store", "new")
    return ["checkout", "store", "-o", "out/"]


@pytest.mark.parametrize(
    "extra",
    [
        "model-00003-of-00004.safetensors",
        "model.safetensors",
        "consolidated.safetensors",
        "checkpoint-500/model.safetensors",
    ],
)
def test_only_the_files_of_the_index_are_weights_and_all_come_back(extra):
    save("m", weights(0), 2)
    Path("m", extra).parent.mkdir(exist_ok=True)
    Path("m", extra).write_bytes(model({"b": weights(1)["b"], "other": weights(1)["a"]}))
    run("compress", "m", "-o", "packed")
    run("decompress", "packed", "-o", "back")
    run("delta", "--chain", "store", "m")
    np.testing.assert_equal(gradwire.WeightSubscriber("store").checkout(), weights(0))
    run("checkout", "store", "-o", "out/")
    assert snapshot(Path("out")) == snapshot(Path("back")) == snapshot(Path("m"))


def test_of_two_indices_the_standard_one_decides():
    save("m", weights(0), 2)
    Path("m/consolidated.safetensors").write_bytes(model({"other": weights(1)["a"]}))
    index = {"weight_map": {"other": "consolidated.safetensors"}}
    Path("m/consolidated.safetensors.index.json").write_text(json.dumps(index))
    run("delta", "--chain", "store", "m")
    np.testing.assert_equal(gradwire.WeightSubscriber("store").checkout(), weights(0))


@pytest.mark.parametrize("way", ["decompress", "apply", "checkout"])
@pytest.mark.parametrize(("old_shards", "new_shards"), [(1, 2), (2, 1)])
def test_weights_that_would_be_loaded_instead_stop_the_command(way, old_shards, new_shards):
    save("out", weights(0), old_shards)
    save("new", weights(1), new_shards)
    before = snapshot(Path("out"))
    run(*command_for(way), "-f", code=2, warns="belongs to another version")
    assert snapshot(Path("out")) == before


def test_compressed_weights_of_another_version_stop_compress():
    save("old", weights(0), 1)
    save("new", weights(1), 2)
    run("compress", "old", "-o", "packed")
    run("compress", "new", "-f", "-o", "packed", code=2, warns="model.safetensors.gw belongs")


@pytest.mark.parametrize("way", ["decompress", "apply", "checkout"])
def test_old_shards_may_stay_beside_a_new_index(way):
    save("out", weights(0), 3)
    save("new", weights(1), 2)
    run(*command_for(way), "-f")
    assert contents("new").items() <= contents("out").items()


@pytest.mark.parametrize("flags", [["-f"], []])
def test_a_failure_replaces_and_removes_no_file(flags):
    save("out", weights(0), 3)
    Path("out/model-00001-of-00003.safetensors").unlink()
    save("new", weights(1), 3)
    command = command_for("decompress")
    damaged = Path("packed/model-00003-of-00003.safetensors.gw")
    damaged.write_bytes(damaged.read_bytes()[:-1])
    before = contents("out"), sorted(os.listdir("out")), contents("packed")
    run(*command, "--rm", *flags, code=3 if flags else 2, warns="no file was written")
    assert (contents("out"), sorted(os.listdir("out")), contents("packed")) == before


@pytest.mark.parametrize("way", ["decompress", "checkout"])
def test_a_command_that_is_killed_at_any_point_leaves_no_mixture(way):
    save("old", weights(0), 2)
    save("new", weights(1), 2)
    command = [TOOL, *command_for(way), "-f"]
    for changes in range(1, 99):
        shutil.rmtree("out", ignore_errors=True)
        shutil.copytree("old", "out")
        is_killed = is_killed_at_change(command, Path("out"), changes)
        assert any(contents("out").items() <= contents(name).items() for name in ("old", "new"))
        if not is_killed:
            break
    assert changes > 9  # three files are written, removed and renamed
    assert contents("out") == contents("new")


def test_each_file_of_a_delta_finds_the_reference_at_its_own_path():
    for folder in ("old", "new"):
        Path(folder).mkdir()
    for k in range(20):
        array = weights(k)["a"]
        np.save(f"old/{k}.npy", array)
        array[0, 0] = 0
        np.save(f"new/{k}.npy", array)
    assert run("delta", "old", "new", "-o", "packed").stdout.count(b"0.25 % of 400") == 20
    run("apply", "old", "packed", "-o", "out")
    assert contents("out") == contents("new")
