"""Updates of model folders as the Hub, containers and shared volumes present them."""

import fcntl
import json
import os
import shutil
import struct
import subprocess
import sys
import warnings
from pathlib import Path

import gradwire
import numpy as np
import pytest
from cli_testing import TOOL, model, run, snapshot
from file_faults.scenarios import INDEX, save_model, weights
from killing import _failing_files
from safetensors.numpy import load_file

both_callers = pytest.mark.parametrize("caller", ["command", "python"])
needs_root = pytest.mark.skipif(os.getuid() != 0, reason="needs root")
SHARD, HEAD = "model-00001-of-00002.safetensors", "value_head.safetensors"


@pytest.fixture(autouse=True)
def old_and_new_model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model("out", 0, ["ab", "c"])
    save_model("new", 1, ["ab", "c"])


def publish(*paths):
    for path in paths:
        subprocess.run([TOOL, "delta", "-q", "--chain", "store", path], check=True)


def update(caller, path="out/", start=None, warns="", **options):
    if caller == "command":
        run("checkout", "-f", "store", "-o", path, *["--from", start] * bool(start), warns=warns)
        return
    with pytest.warns(UserWarning, match=warns) if warns else warnings.catch_warnings():
        gradwire.WeightSubscriber("store", **options).update_checkpoint(path, start=start)


def program(caller):
    script = "import gradwire; gradwire.WeightSubscriber('store').update_checkpoint('out')"
    command = [TOOL, "checkout", "-qf", "store", "-o", "out/"]
    return command if caller == "command" else [sys.executable, "-c", script]


def contents(folder):
    return {name: content for name, (content, *_) in snapshot(Path(folder)).items()}


@both_callers
def test_a_base_model_supplies_only_what_the_published_folder_lacks(caller):
    for version, folder in enumerate(["out", "new"]):
        Path(folder, HEAD).write_bytes(model({"v": weights(version)["a"]}))
    np.savez_compressed("new/tables.npz", a=np.arange(6000, dtype=">f4").reshape(20, -1).T)
    Path("new/empty").touch()
    Path("out/tokenizer.json").write_text("base")
    Path("out/pytorch_model.bin").write_text("old weights")
    publish("new")
    update(caller, "served/", start="out")
    found = snapshot(Path("served"))
    assert found.pop("tokenizer.json")[0] == b"base"
    assert found == snapshot(Path("new"))


@both_callers
def test_side_files_follow_by_deltas_although_the_weights_are_frozen(caller):
    head = np.random.default_rng(0).standard_normal(9000, "f4")
    for version in range(4):
        head[version] = 0
        Path("new", HEAD).write_bytes(model({"v": head}))
        Path("new/tokenizer.model").write_bytes(head[::-1].tobytes())
        np.savez("new/moments.npz", m=head * 2)
        publish("new")
        if version != 2:
            update(caller)
            assert contents("out") == contents("new")
        Path("store/00000000.anchor.gw").rename("anchor")
        shutil.copytree("out", copy := f"copy{version}/")
        if version > 0:
            update(caller, copy)
            assert contents(copy) == contents("new")
        Path("anchor").rename("store/00000000.anchor.gw")


@both_callers
def test_a_head_in_the_published_tensors_replaces_that_of_the_base_model(caller):
    Path("out", HEAD).write_bytes(model({"v": np.zeros(9, "f4")}))
    gradwire.WeightPublisher("store").publish(1, weights(1) | {"v": np.ones(9, "f4")})
    for path in ("served/", "out/"):
        update(caller, path, start="out")
        assert load_file(Path(path, HEAD))["v"].all()


@pytest.mark.parametrize("subset", [False, True])
def test_a_model_that_keeps_its_own_shards_gets_the_published_head(subset):
    Path("single").mkdir()
    Path("single/model.safetensors").write_bytes(model(weights(0)))
    for version, folder in enumerate(["single", "new"]):
        Path(folder, HEAD).write_bytes(model({"v": weights(version)["a"]}))
        Path(folder, "config.json").write_text(folder)
    publish("new")
    update("python", "single", subset=subset)
    assert contents("single")["model.safetensors"] == model(weights(1))
    assert contents("single")[HEAD] == contents("new")[HEAD]
    assert contents("single")["config.json"] == (b"single" if subset else b"new")


@pytest.mark.parametrize("source", ["tensors", "new", "new.safetensors", "new.npz"])
@pytest.mark.parametrize("start", [None, "old.safetensors"])
def test_both_callers_write_the_same_file(source, start):
    Path("old.safetensors").write_bytes(model(dict(reversed(weights(0).items()))))
    Path("new.safetensors").write_bytes(model(weights(1)))
    np.savez("new.npz", **weights(1))
    if source == "tensors":
        gradwire.WeightPublisher("store").publish(1, weights(1))
    else:
        publish(source)
    for caller in ("command", "python"):
        update(caller, f"{caller}.safetensors", start)
    assert Path("command.safetensors").read_bytes() == Path("python.safetensors").read_bytes()


@both_callers
@pytest.mark.parametrize("path", ["hub/", "hub/model.safetensors"])
@pytest.mark.parametrize("prefixes", [("", "_orig_mod."), ("", "transformer."), ("bert.", "")])
def test_old_buffers_and_names_of_a_hub_model_stay(caller, path, prefixes):
    def saved(value):
        state = {"h.0.attn.bias": np.ones((1, 1, 4, 4), "f4"), "LayerNorm.gamma": value}
        state |= {"embeddings.position_ids": np.arange(8), "pooler.dense.bias": np.ones(2, "f4")}
        return model({prefixes[0] + name: x for name, x in state.items()})

    Path("hub").mkdir()
    Path("hub/model.safetensors").write_bytes(saved(weights(0)["a"]))
    state = {prefixes[1] + "LayerNorm.weight": weights(1)["a"]}
    gradwire.WeightPublisher("store").publish(1, state)
    update(caller, path, warns="pooler.dense.bias, so the old values stay")
    assert contents("hub")["model.safetensors"] == saved(weights(1)["a"])


def test_a_trained_bias_is_not_taken_for_an_old_buffer():
    Path("out", SHARD).write_bytes(model(weights(0) | {"h.0.attn.bias": np.ones(4, "f4")}))
    gradwire.WeightPublisher("store").publish(1, weights(1))
    with pytest.raises(gradwire.ArgumentError, match=f"attn.bias' of out/{SHARD}"):
        update("python")


@both_callers
@needs_root
def test_new_shards_replace_the_old_ones_and_get_their_access_rights(caller):
    entries = [(1, 6, -1), (2, 4, 1005), (4, 0, -1), (16, 4, -1), (32, 0, -1)]  # user:1005:r
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    for path in Path("out").glob("model*"):
        os.chown(path, 1001, 1002)
        os.setxattr(path, "system.posix_acl_access", acl)
    save_model("three", 1, "abc")
    publish("three")
    update(caller)
    assert contents("out") == contents("three")
    for path in Path("out").glob("model*"):
        assert (path.stat().st_uid, path.stat().st_gid) == (1001, 1002)
        assert os.getxattr(path, "system.posix_acl_access") == acl


@both_callers
@pytest.mark.parametrize("name", ["head/config.json", SHARD])
def test_a_mounted_file_stays_and_a_mounted_shard_stops_the_update(caller, name):
    if subprocess.call(["unshare", "-rm", "true"]) != 0:
        pytest.skip("cannot create a mount namespace")
    publish("new")
    before, script = contents("out"), f'mount --bind out/{name} out/{name} && exec "$@"'
    command = ["unshare", "-rm", "sh", "-c", script, "-", *program(caller)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode != 0, f"out/{name}" in done.stderr) == (name == SHARD, True)
    assert contents("out") == (before if name == SHARD else contents("new") | {name: b"0"})


@both_callers
@pytest.mark.parametrize("current", ["old", "new"])
def test_an_interrupted_switch_of_release_0_5_is_recovered(caller, current):
    shards = set(json.loads(Path("out", INDEX).read_text())["weight_map"].values())
    for tree, source in {"old": "out", "new": "new"}.items():
        Path("out/.gradwire-switch", tree).mkdir(parents=True)
        for shard in shards:
            shutil.copy(Path(source, shard), f"out/.gradwire-switch/{tree}")
    Path("out/.gradwire-switch/current").symlink_to(current)
    for shard in shards if current == "new" else [SHARD]:
        Path("out", shard).unlink()
        Path("out", shard).symlink_to(f".gradwire-switch/current/{shard}")
    for folder in ("out", "out/head"):
        Path(folder, ".gradwire-01abef").write_text("named after another host")
    publish("new")
    update(caller)
    assert contents("out") == contents("new")


@pytest.mark.slow
@pytest.mark.parametrize("holder", ["reader", "writer on another host"])
def test_writers_wait_and_say_so(holder):
    """The waiting writers' flock() does not reach the other host, nor each other."""
    publish("new")
    environment, folder = dict(os.environ), os.open("out", os.O_RDONLY)
    lock = gradwire._core.CheckpointLock("out", True)
    if holder == "reader":
        fcntl.flock(folder, fcntl.LOCK_SH)
    else:
        lock.acquire(print)
        environment |= {"FAILURE": "local locks", "LD_PRELOAD": _failing_files()}
    options = {"env": environment, "stderr": subprocess.PIPE}
    with (
        subprocess.Popen(program("command"), **options) as first,
        subprocess.Popen(program("python"), **options) as second,
    ):
        said = [first.stderr.readline(), second.stderr.readline()]
        meanwhile = Path("out/head/config.json").read_text()
        os.close(folder)
        lock.release()
    assert all(b"waiting for" in line for line in said)
    assert (meanwhile, first.returncode, second.returncode) == ("0", 0, 0)
    assert contents("out") == contents("new")
