"""The weights are those that a loader takes, and no command mixes two models in a folder."""

import json
import os
import shutil
from pathlib import Path

import gradwire
import numpy as np
import pytest
import torch
from cli_testing import TOOL, model, run, snapshot
from killing import is_killed_at_change
from safetensors.torch import load_file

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
        "model.fp16.safetensors",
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
    run("delta", "--chain", "store", "m", warns=f"but not of {extra}; --weights")
    np.testing.assert_equal(gradwire.WeightSubscriber("store").checkout(), weights(0))
    run("checkout", "store", "-o", "out/")
    assert snapshot(Path("out")) == snapshot(Path("back")) == snapshot(Path("m"))


def test_of_two_indices_the_standard_one_decides():
    save("m", weights(0), 2)
    Path("m/consolidated.safetensors").write_bytes(model({"other": weights(1)["a"]}))
    index = {"weight_map": {"other": "consolidated.safetensors"}}
    Path("m/consolidated.safetensors.index.json").write_text(json.dumps(index))
    run("delta", "--chain", "store", "m", warns="not of consolidated.safetensors")
    np.testing.assert_equal(gradwire.WeightSubscriber("store").checkout(), weights(0))


def write_files(folder, files):
    """Each file is JSON, or has one tensor whose name is given and whose values tell the file."""
    for number, (name, content) in enumerate(files.items()):
        path, values = Path(folder, name), np.full(3, number, "f4")
        path.parent.mkdir(parents=True, exist_ok=True)
        if name.endswith(".json"):
            path.write_text(json.dumps(content))
        elif name.endswith(".safetensors"):
            path.write_bytes(model({content: values}))
        else:
            torch.save({content: torch.from_numpy(values)}, path)


def published(*flags, warns=""):
    told = run("delta", "--chain", "store", "m", *flags, warns=warns).stdout.decode()
    return {n: int(x[0]) for n, x in gradwire.WeightSubscriber("store").checkout().items()}, told


HEAD = {"pytorch_model.bin": "w", "2_Dense/model.safetensors": "head"}
ADAPTER = {"adapter_model.safetensors": "lora", "adapter_config.json": {}}


@pytest.mark.parametrize(
    ("files", "expected", "warns"),
    [
        (HEAD, {"w": 0}, "not of 2_Dense/model.safetensors"),
        (HEAD | {"modules.json": [{"path": ""}, {"path": "2_Dense"}]}, {"w": 0, "head": 1}, ""),
        (HEAD | {"modules.json": [{"path": "2_Dense", "x": np.nan}]}, {"w": 0, "head": 1}, ""),
        ({"model.safetensors": "w", "modules.json": {"of": "another program"}}, {"w": 0}, ""),
        ({"pytorch_model.bin": "w", "model.safetensors": "w"}, {"w": 1}, ""),
        ({"model.safetensors": "w"} | ADAPTER, {"w": 0, "lora": 1}, ""),
        (ADAPTER | {"checkpoint-5/adapter_model.safetensors": "lora"}, {"lora": 0}, "not of check"),
        ({"a.safetensors": "a", "b.safetensors": "b", "optimizer.pt": "m"}, {"a": 0, "b": 1}, ""),
        ({"model.pt": "w", "head.safetensors": "head"}, {"head": 1}, "not of model.pt; --weights"),
        ({"unet/model.safetensors": "u", "vae/pytorch_model.bin": "v"}, {"u": 0, "v": 1}, ""),
        ({"a.pt": "w", "b.pt": "w"}, {"a.pt:w": 0, "b.pt:w": 1}, "a.pt, b.pt have tensors of the"),
    ],
)
def test_subscribers_get_what_a_loader_takes_or_a_warning(files, expected, warns):
    write_files("m", files)
    assert published(warns=warns)[0] == expected


@pytest.mark.parametrize("text", ["", '[{"path": "2_Dense"},]', "{}", "[1]", '[{"path": 2}]'])
@pytest.mark.parametrize("folder", ["m", "m/encoder"])
def test_an_invalid_list_of_modules_drops_no_weights(folder, text):
    write_files(folder, {"model.safetensors": "w", "2_Dense/pytorch_model.bin": "head"})
    Path(folder, "modules.json").write_text(text)
    run("delta", "--chain", "store", "m", code=3, warns="modules.json is no valid JSON list")
    assert not list(Path("store").glob("*.gw"))
    top = Path(folder).relative_to("m")
    found, _ = published("--weights", top / "model.safetensors", "--weights", top / "2_Dense")
    assert found == {"w": 0, "head": 1}


def test_a_configuration_with_infinity_still_names_the_weights():
    config = {"limit": [np.inf, np.nan], "transformers_weights": "NaN.safetensors"}
    write_files("m", {"model.safetensors": "w", "NaN.safetensors": "w", "config.json": config})
    assert published(warns="not of model.safetensors")[0] == {"w": 1}


def test_the_user_may_choose_the_weights_and_is_told_what_is_left_out():
    files = {"model.safetensors": "w", "ema/model.safetensors": "w", "v1.pt": "a", "v2.pt": "b"}
    write_files("m", files | {"model.gguf": "x"})
    found, told = published("--weights", "ema/", "--weights", "v?.pt")
    assert found == {"w": 1, "a": 2, "b": 3}
    assert "but not of model.safetensors, model.gguf" in told
    run("delta", "--chain", "store", "m", "--weights", "v3.pt", code=1, warns="matches no file")


@pytest.mark.parametrize("way", ["decompress", "checkout"])
@pytest.mark.parametrize(("old", "new"), [(ADAPTER, HEAD), (HEAD, ADAPTER)])
def test_an_adapter_and_a_model_of_different_versions_never_share_a_folder(way, old, new):
    write_files("out", old)
    write_files("new", {name: x for name, x in new.items() if "/" not in name})
    run(*command_for(way), "-f", code=2, warns="belongs to another version")


def test_an_output_has_the_format_that_its_name_says_or_is_refused():
    state = {"w": torch.randn(4, 5)}
    Path("m").mkdir()
    torch.save(state, "m/pytorch_model.bin")
    np.savez("arrays.npz", w=state["w"].numpy())
    gradwire.save(state, "saved.gw")
    run("compress", "m/pytorch_model.bin", "-o", "torch.gw")
    run("compress", "arrays.npz", "-o", "npz.gw")
    for archive, own in {"saved.gw": ".safetensors", "torch.gw": ".pt", "npz.gw": ".npz"}.items():
        for extension in (".safetensors", ".pt", ".npz", ".npy"):
            run("decompress", archive, "-o", f"out{extension}", "-f", code=int(extension != own))
    run("decompress", "saved.gw", "--tensor", "w", "-o", "w.pt", code=1, warns="cannot convert")
    for source in ("m", "m/pytorch_model.bin", "arrays.npz"):
        run("delta", "--chain", "store", source)
        run("checkout", "store", "-fo", "latest.safetensors")
        assert torch.equal(load_file("latest.safetensors")["w"], state["w"])
    Path("raw").write_bytes(state["w"].numpy().tobytes())
    run("compress", "raw", "--dtype", "f32", "--shape", "4x5")
    run("decompress", "raw.gw", "-o", "raw.npy")
    np.testing.assert_equal(np.load("raw.npy"), state["w"].numpy())
    run("compress", "arrays.npz", "-o", "packed.npz", warns="is named like a .npz file")


@pytest.mark.parametrize("way", ["decompress", "apply"])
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
    words = "" if way == "checkout" else "model-00003-of-00003.safetensors, which may still hold"
    run(*command_for(way), "-f", warns=words)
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


@pytest.mark.slow
@pytest.mark.parametrize("way", ["decompress", "checkout"])
@pytest.mark.exhaustive(except_for=["decompress"])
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


@pytest.mark.parametrize("name", ["pytorch_model.bin", "model.BIN", "x.gguf", "x.onnx", "x.gw"])
def test_safetensors_are_not_written_under_the_name_of_another_format(name):
    gradwire.save(state := {"w": torch.ones(4, 5)}, "saved.gw")
    gradwire.WeightPublisher("store").publish(0, state)
    run("checkout", "store", "-o", name, code=1, warns="cannot convert")
    run("decompress", "saved.gw", "-o", name, code=1, warns="cannot convert")
    assert not Path(name).exists()


def test_bin_names_a_torch_file_plain_bytes_or_what_was_named_so_before():
    torch.save({"w": (weight := torch.randn(4, 5))}, "m.pt")
    run("delta", "--chain", "store", "m.pt")
    run("checkout", "store", "-o", "model.bin")
    assert torch.equal(torch.load("model.bin")["w"], weight)
    run("checkout", "store", "-o", "w.safetensors")
    run("checkout", "store", "-o", "any.bin")
    run("compress", "w.safetensors")
    run("decompress", "w.safetensors.gw", "-o", "out.bin")
    odd = Path("w.safetensors").rename("odd_model.bin")
    run("compress", odd)
    run("decompress", "odd_model.bin.gw", "-o", "back_model.bin")
    assert Path("back_model.bin").read_bytes() == odd.read_bytes()
    run("delta", odd, "back_model.bin", "-o", "d.gw")
    run("apply", "--in-place", odd, "d.gw")
    run("decompress", "odd_model.bin.gw", "--tensor", "w", "-o", "raw.bin")
    assert Path("raw.bin").read_bytes() == weight.numpy().tobytes()


@pytest.mark.parametrize("config", ["", '{"model_type": "be', "\0\0"])
def test_an_incomplete_configuration_does_not_choose_between_two_models(config):
    save("m", weights(0), 1)
    Path("m/config.json").write_text(config)
    run("delta", "--chain", "store", "m")
    Path("m/tuned.safetensors").write_bytes(model(weights(1)))
    run("delta", "--chain", "store", "m", code=3, warns="config.json is incomplete")
    run("delta", "--chain", "store", "m", "--weights", "tuned.safetensors")
