"""A local checkpoint follows a store from whatever version it holds, by command or subscriber."""

import json
import os
import shutil
from pathlib import Path

import gradwire
import numpy as np
import pytest
import torch
from cli_testing import TOOL, model, run, snapshot
from killing import is_stopped_at_operation
from safetensors.torch import load_file
from weight_versions import VERSIONS, publish_all

INDEX = "model.safetensors.index.json"
both_ways = pytest.mark.parametrize("way", ["command", "subscriber"])


@pytest.fixture(autouse=True)
def in_scratch_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save_model(folder, state):
    """Two shards, their index, a configuration, and a tokenizer large enough for deltas."""
    Path(folder).mkdir(exist_ok=True)
    files = {name: f"model-{i % 2 + 1:05}-of-00002.safetensors" for i, name in enumerate(state)}
    for file in set(files.values()):
        Path(folder, file).write_bytes(model({n: x for n, x in state.items() if files[n] == file}))
    Path(folder, INDEX).write_text(json.dumps({"weight_map": files}))
    Path(folder, "config.json").write_text("{}")
    Path(folder, "tokenizer.json").write_bytes(np.random.default_rng(0).bytes(20_000))


def bits_in(path):
    files = Path(path).glob("*.safetensors") if Path(path).is_dir() else [path]
    found = {name: x for file in files for name, x in load_file(file).items()}
    return {name: x.reshape(-1).view(torch.uint8).numpy().tobytes() for name, x in found.items()}


def bits_of(state):
    return {name: x.tobytes() for name, x in state.items()}


def update(way, path, version=None, start=None):
    if way == "subscriber":
        gradwire.WeightSubscriber("store").update_checkpoint(path, version, start=start)
    else:
        flags = ["--from", start] if start else []
        run("checkout", "-f", "store", "latest" if version is None else version, "-o", path, *flags)


def update_with_warning(way, path, words):
    if way == "command":
        run("checkout", "-f", "store", "-o", path, warns=words)
    else:
        with pytest.warns(UserWarning, match="keeps its old values|header is damaged") as caught:
            update(way, path)
        assert any(words in str(warning.message) for warning in caught)


def remove_from_store(*patterns):
    for path in [path for pattern in patterns for path in Path("store").glob(pattern)]:
        path.unlink()


@both_ways
def test_a_file_needs_only_the_deltas_since_its_version(way):
    publish_all("store", VERSIONS[:8], anchor_every=3)
    update(way, "w.safetensors", 1)
    remove_from_store("*.anchor.gw", "*1.delta.gw")
    for version in (2, 3, 3, 7):
        update(way, "w.safetensors", version)
        assert bits_in("w.safetensors") == bits_of(VERSIONS[version])
        remove_from_store(f"*{version - 1}.delta.gw")
    assert sorted(os.listdir()) == ["store", "w.safetensors"]


@both_ways
@pytest.mark.parametrize("held", ["later", "modified", "cut", "lost delta", "replaced"])
def test_a_file_that_no_delta_continues_is_restored_from_an_anchor(way, held):
    publish_all("store", VERSIONS[:5], anchor_every=3)
    update(way, path := Path("w.safetensors"), 4 if held == "later" else 1)
    if held in ("modified", "cut"):
        path.write_bytes(path.read_bytes()[:-4] + b"\1\2\3\4" * (held == "modified"))
    if held == "lost delta":
        remove_from_store("*2.delta.gw")
    if held == "replaced":
        publish_all("store", [VERSIONS[9], VERSIONS[10], VERSIONS[3]], first=1, rewind=True)
    update(way, str(path), 3)
    assert bits_in(path) == bits_of(VERSIONS[3])


@both_ways
@pytest.mark.parametrize("odd", range(3))
@pytest.mark.parametrize("held", [0, 2, 3])
def test_a_file_of_the_previous_version_may_have_a_tensor_of_another(way, odd, held):
    states = [{f"w{k}": np.arange(5000, dtype="f4") + k for k in range(3)} for _ in range(4)]
    for version, state in enumerate(states):
        for tensor in state.values():
            tensor[: 10 * version] = -1
    publish_all("store", states[:3])
    if held < 3:  # The deltas reach these, but only the anchor replaces a tensor of no version.
        remove_from_store("*.anchor.gw")
    Path("w.safetensors").write_bytes(model(states[1] | {f"w{odd}": states[held][f"w{odd}"]}))
    update(way, "w.safetensors")
    assert bits_in("w.safetensors") == bits_of(states[2])


@both_ways
@pytest.mark.parametrize("is_copied", [False, True])
def test_the_servers_own_model_is_continued_without_an_anchor(way, is_copied):
    """The trainer's state has a tied tensor, which checkpoints leave out."""
    publish_all("store", [state | {"tied": state["embed"]} for state in VERSIONS[:4]])
    remove_from_store("*.anchor.gw")
    save_model("own", VERSIONS[0])
    for name in ("pytorch_model.bin", "tf_model.h5", "flax_model.msgpack", "q4.GGUF", "model.onnx"):
        Path("own", name).write_text("old weights")
    before, served = snapshot(Path("own")), "served/" if is_copied else "own/"
    for version in (2, 3):
        update(way, served, version, "own" if is_copied else None)
        save_model("expected", VERSIONS[version])
        for path in Path("expected").iterdir():
            assert Path(served, path.name).read_bytes() == path.read_bytes()
    if is_copied:
        assert snapshot(Path("own")) == before
        assert sorted(os.listdir(served)) == sorted(os.listdir("expected"))


@both_ways
def test_files_that_are_current_stay_in_place(way):
    publish_all("store", VERSIONS[:2])
    save_model("own", VERSIONS[1])
    inodes = {path: path.stat().st_ino for path in Path("own").iterdir()}
    update(way, "own/")
    assert {path: path.stat().st_ino for path in Path("own").iterdir()} == inodes


@both_ways
@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"extra": np.ones(3, "f4")}, "lacks tensor 'extra'"),
        ({"bias": np.ones(100, "f2")}, "'bias'"),
    ],
)
def test_a_model_that_the_version_does_not_fill_is_left_alone(way, change, words):
    publish_all("store", VERSIONS[:2])
    save_model("own", VERSIONS[0] | change)
    before = snapshot(Path("own"))
    if way == "command":
        run("checkout", "-f", "store", "-o", "own/", code=1, warns=words)
    else:
        with pytest.raises(gradwire.ArgumentError, match=words):
            update(way, "own")
    assert snapshot(Path("own")) == before


@both_ways
@pytest.mark.parametrize("name", ["tuned.safetensors", INDEX])
def test_the_weights_that_the_configuration_names_are_updated(way, name):
    publish_all("store", VERSIONS[:2])
    save_model("own", VERSIONS[0])
    for file in ("model.safetensors", "tuned.safetensors"):
        Path("own", file).write_bytes(model(VERSIONS[0]))
    Path("own/config.json").write_text(json.dumps({"transformers_weights": name}))
    update(way, "copy/", start="own")
    assert bits_in("copy") == bits_of(VERSIONS[1])
    assert Path("copy", name).exists()
    update_with_warning(way, "own/", "model.safetensors")
    assert all(x.read_bytes() == Path("own", x.name).read_bytes() for x in Path("copy").iterdir())


@both_ways
def test_an_old_adapter_does_not_stay_beside_the_new_model(way):
    publish_all("store", VERSIONS[:2])
    save_model("own", VERSIONS[0])
    Path("own/adapter_config.json").write_text("{}")
    Path("own/adapter_model.safetensors").write_bytes(model({"lora_A": np.ones(3, "f4")}))
    before = snapshot(Path("own"))
    if way == "command":
        run("checkout", "-f", "store", "-o", "own/", code=2, warns="adapter_model")
    else:
        with pytest.raises(gradwire.ArgumentError, match="adapter_model"):
            update(way, "own")
    assert snapshot(Path("own")) == before
    update(way, "copy/", start="own")
    assert bits_in("copy") == bits_of(VERSIONS[1])
    assert not list(Path("copy").glob("adapter*"))


@both_ways
def test_a_folder_with_only_an_adapter_is_updated(way):
    publish_all("store", VERSIONS[:2])
    Path("own").mkdir()
    Path("own/adapter_config.json").write_text("{}")
    Path("own/adapter_model.safetensors").write_bytes(model(VERSIONS[0]))
    update(way, "copy/", start="own")
    update(way, "own/")
    assert bits_in("own") == bits_in("copy") == bits_of(VERSIONS[1])
    assert Path("copy/adapter_config.json").exists()


@both_ways
def test_other_weights_that_stay_old_are_named(way):
    publish_all("store", VERSIONS[:2])
    save_model("own", VERSIONS[0])
    (other := Path("own/consolidated.safetensors")).write_bytes(model(VERSIONS[0]))
    update_with_warning(way, "own/", other.name)
    other.unlink()
    assert bits_in("own") == bits_of(VERSIONS[1])


@both_ways
@pytest.mark.parametrize("kept", [-1, 20, 0])
@pytest.mark.parametrize("name", ["model-00002-of-00002.safetensors", "model.safetensors"])
def test_a_truncated_shard_is_restored(way, name, kept):
    publish_all("store", VERSIONS[:2])
    Path("own").mkdir()
    if name == "model.safetensors":
        Path("own", name).write_bytes(model(VERSIONS[0]))
    else:
        save_model("own", VERSIONS[0])
    Path("own", name).write_bytes(Path("own", name).read_bytes()[:kept])
    if name == "model.safetensors" and kept >= 0:
        update_with_warning(way, "own/", "gets all tensors")
    else:
        update(way, "own/")
    assert bits_in("own") == bits_of(VERSIONS[1])


@both_ways
def test_a_truncated_model_is_not_replaced_by_a_part_of_it(way):
    publish_all("store", [{"bias": VERSIONS[1]["bias"]}])
    Path("own").mkdir()
    Path("own/model.safetensors").write_bytes(cut := model(VERSIONS[0])[:-1])
    if way == "command":
        run("checkout", "-f", "store", "-o", "own/", code=1, warns="lacks tensor")
    else:
        with pytest.raises(gradwire.ArgumentError, match="lacks tensor"):
            update(way, "own")
    assert Path("own/model.safetensors").read_bytes() == cut


def test_a_tensor_without_a_place_is_reported():
    publish_all("store", [VERSIONS[1] | {"value_head": np.ones(3, "f4")}])
    save_model("own", VERSIONS[0])
    with pytest.raises(gradwire.ArgumentError, match="subset=True"):
        update("subscriber", "own")
    report = gradwire.WeightSubscriber("store", subset=True).update_checkpoint("own")
    assert report.skipped == ("value_head",)
    run("checkout", "-f", "store", "-o", "own/", warns="such as 'value_head'")
    assert bits_in("own") == bits_of(VERSIONS[1])


def test_a_published_folder_is_continued_with_all_its_files():
    for version in range(3):
        save_model("m", VERSIONS[version])
        torch.save({"moment": torch.arange(9000.0) + version}, "m/optimizer.pt")
        run("delta", "--chain", "store", "m")
        update("command", "out/")
        assert snapshot(Path("out")).keys() == snapshot(Path("m")).keys()
        assert all(snapshot(Path("out"))[n] == snapshot(Path("m"))[n] for n in os.listdir("m"))
    run("checkout", "store", 0, "-o", "first/")
    save_model("m", VERSIONS[3])
    run("delta", "--chain", "other", "first")
    run("delta", "--chain", "other", "m")
    Path("other/00000000.anchor.gw").unlink()
    assert b"from local files" in run("checkout", "other", "--from", "first", "-o", "new/").stdout
    assert snapshot(Path("new")) == snapshot(Path("m"))
    run("checkout", "other", "--from", "first", "-o", "merged.safetensors")
    assert bits_in("merged.safetensors") == bits_of(VERSIONS[3])


@pytest.mark.parametrize("method", ["lossless", "delta_dnn(error=1e-3)"])
def test_a_subscriber_of_a_url_fetches_only_what_is_new(tmp_path, method):
    url = f"memory://{tmp_path}/store"
    publisher, subscriber = (
        gradwire.WeightPublisher(url, method=method),
        gradwire.WeightSubscriber(url),
    )
    save_model("own", VERSIONS[0])
    for version in range(3):
        published = publisher.publish(version, VERSIONS[version])
        assert subscriber.has_update()
        report = subscriber.update_checkpoint("own")
        assert (report.from_version, report.bytes) == (
            (version - 1, published.bytes) if version else (0, 0)
        )
        assert (subscriber.version, subscriber.has_update()) == (version, False)
        assert bits_in("own") == bits_of(subscriber.checkout())


@pytest.mark.slow
@both_ways
def test_a_killed_update_leaves_no_mixture_and_the_next_one_finishes_it(way):
    publish_all("store", VERSIONS[:2])
    versions = [bits_of(state).items() for state in VERSIONS[:2]]
    for count in range(1, 99):
        shutil.rmtree("own", ignore_errors=True)
        save_model("own", VERSIONS[0])
        if not is_stopped_at_operation(
            [TOOL, "checkout", "-f", "store", "-o", "own/"], count, "kill"
        ):
            break
        assert any(bits_in("own").items() <= version for version in versions)
        update(way, "own/")
        assert bits_in("own").items() == versions[1]
    assert count > 8  # two shards are created, written, removed and renamed


def test_a_subscriber_that_fails_between_two_shards_leaves_no_mixture(monkeypatch):
    publish_all("store", VERSIONS[:2])
    save_model("own", VERSIONS[0])
    replace = os.replace

    def replace_once(*paths):
        monkeypatch.setattr(os, "replace", lambda *_: os.close(-1))
        replace(*paths)

    monkeypatch.setattr(os, "replace", replace_once)
    with pytest.raises(gradwire.FileError):
        update("subscriber", "own")
    assert bits_in("own").items() < bits_of(VERSIONS[1]).items()
    monkeypatch.setattr(os, "replace", replace)
    update("subscriber", "own")
    assert bits_in("own") == bits_of(VERSIONS[1])
