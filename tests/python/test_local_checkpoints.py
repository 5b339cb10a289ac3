"""A local checkpoint follows a store from whatever version it holds, by command or subscriber."""

import fcntl
import functools
import json
import os
import shutil
import signal
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import gradwire
import numpy as np
import pytest
import torch
from cli_testing import TOOL, model, run, snapshot
from killing import run_with_failures
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from weight_versions import VERSIONS, publish_all

INDEX = "model.safetensors.index.json"
both_ways = pytest.mark.parametrize("way", ["command", "subscriber"])
FILE = "own/model.safetensors"
file_and_folder = pytest.mark.parametrize("path", [FILE, "own/"])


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


def save_one_shard(state):
    Path("own").mkdir(exist_ok=True)
    Path("plain").write_bytes(model(state))
    save_file(load_file("plain"), FILE, {"license": "ours"})


def save_checkpoint(path, state):
    save_one_shard(state) if path == FILE else save_model(path, state)


def metadata_in(path):
    with safe_open(Path(path, "model.safetensors") if Path(path).is_dir() else path, "pt") as file:
        return file.metadata()


def bits_in(path):
    files = Path(path).glob("*.safetensors") if Path(path).is_dir() else [path]
    found = {name: x for file in files for name, x in load_file(file).items()}
    return {name: x.reshape(-1).view(torch.uint8).numpy().tobytes() for name, x in found.items()}


def bits_of(state):
    return {name: x.tobytes() for name, x in state.items()}


def update(way, path, version=None, start=None, may_wait=False):
    if way == "subscriber":
        gradwire.WeightSubscriber("store").update_checkpoint(path, version, start=start)
    else:
        wanted = "latest" if version is None else version
        flags = ["--from", start] if start else []
        run("checkout", "-f", "store", wanted, "-o", path, *flags, may_wait=may_wait)


def update_with_warning(way, path, words, start=None, version=None):
    if way == "command":
        wanted = "latest" if version is None else version
        flags = ["--from", start] if start else []
        run("checkout", "-f", "store", wanted, "-o", path, *flags, warns=words)
    else:
        with pytest.warns(UserWarning, match=": ") as caught:
            update(way, path, version, start)
        assert any(words in str(warning.message) for warning in caught)


def remove_from_store(*patterns):
    for path in [path for pattern in patterns for path in Path("store").glob(pattern)]:
        path.unlink()


@pytest.mark.slow
@both_ways
@file_and_folder
def test_a_checkpoint_needs_only_the_deltas_since_its_version(way, path):
    publish_all("store", VERSIONS[:8], anchor_every=3)
    save_checkpoint(path, VERSIONS[1])
    names = set(os.listdir("own"))
    remove_from_store("*.anchor.gw", "*1.delta.gw")
    for version in (2, 3, 3, 7):
        update(way, path, version)
        assert bits_in(path) == bits_of(VERSIONS[version])
        remove_from_store(f"*{version - 1}.delta.gw")
    assert set(os.listdir("own")) == names


@both_ways
def test_a_new_file_gets_the_whole_version(way):
    publish_all("store", VERSIONS[:2])
    update(way, "w.safetensors")
    assert bits_in("w.safetensors") == bits_of(VERSIONS[1])
    assert sorted(os.listdir()) == ["store", "w.safetensors"]


@pytest.mark.slow
@both_ways
@file_and_folder
@pytest.mark.parametrize("held", ["later", "modified", "cut", "lost delta", "replaced"])
def test_a_checkpoint_that_no_delta_continues_is_restored_from_an_anchor(way, path, held):
    publish_all("store", VERSIONS[:5], anchor_every=3)
    save_checkpoint(path, VERSIONS[4 if held == "later" else 1])
    if held in ("modified", "cut"):
        file = min(Path("own").glob("*.safetensors"))
        file.write_bytes(file.read_bytes()[:-4] + b"\1\2\3\4" * (held == "modified"))
    if held == "lost delta":
        remove_from_store("*2.delta.gw")
    if held == "replaced":
        publish_all("store", [VERSIONS[9], VERSIONS[10], VERSIONS[3]], first=1, rewind=True)
    update(way, path, 3)
    assert bits_in(path) == bits_of(VERSIONS[3])


@pytest.mark.slow
@both_ways
@pytest.mark.parametrize("odd", range(3))
@pytest.mark.parametrize("held", [0, 2, 3])
@file_and_folder
def test_the_previous_version_may_have_a_tensor_of_another(way, path, odd, held):
    states = [{f"w{k}": np.arange(5000, dtype="f4") + k for k in range(3)} for _ in range(4)]
    for version, state in enumerate(states):
        for tensor in state.values():
            tensor[: 10 * version] = -1
    publish_all("store", states[:3])
    if held < 3:  # The deltas reach these, but only the anchor replaces a tensor of no version.
        remove_from_store("*.anchor.gw")
    save_checkpoint(path, states[1] | {f"w{odd}": states[held][f"w{odd}"]})
    update(way, path)
    assert bits_in(path) == bits_of(states[2])


@pytest.mark.slow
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
        if is_copied:
            update(way, served, version, "own")
        else:
            update_with_warning(way, served, "q4.GGUF, tf_model.h5, which", version=version)
        save_model("expected", VERSIONS[version])
        for path in Path("expected").iterdir():
            assert Path(served, path.name).read_bytes() == path.read_bytes()
    if is_copied:
        assert snapshot(Path("own")) == before
        assert sorted(os.listdir(served)) == sorted(os.listdir("expected"))


@both_ways
@file_and_folder
def test_files_that_are_current_stay_in_place(way, path):
    publish_all("store", VERSIONS[:2])
    save_checkpoint(path, VERSIONS[1])
    inodes = {path: path.stat().st_ino for path in Path("own").iterdir()}
    update(way, path)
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
    config = {'"NaN\\': [np.nan, np.inf, -np.inf], "transformers_weights": name}
    Path("own/config.json").write_text(json.dumps(config))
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


@pytest.mark.slow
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
@file_and_folder
@pytest.mark.parametrize("kept", [None, -1])
def test_a_whole_or_truncated_model_is_not_replaced_by_a_part_of_it(way, path, kept):
    publish_all("store", [{"bias": VERSIONS[1]["bias"]}])
    Path("own").mkdir()
    Path(FILE).write_bytes(before := model(VERSIONS[0])[:kept])
    if (way, path) == ("command", FILE):
        run("checkout", "store", "-o", path, code=2, warns="overwrite it with -f")
    elif way == "command":
        run("checkout", "-f", "store", "-o", path, code=1, warns="lacks tensor")
    else:
        with pytest.raises(gradwire.ArgumentError, match="lacks tensor"):
            update(way, path)
    assert Path(FILE).read_bytes() == before


@pytest.mark.slow
@both_ways
@file_and_folder
@pytest.mark.parametrize("damage", ["none", "cut", "length", "offsets"])
def test_metadata_is_kept_and_tied_tensors_need_no_place(way, path, damage):
    publish_all("store", [state | {"tied": state["embed"]} for state in VERSIONS[:2]])
    save_one_shard(VERSIONS[0])
    data = Path(FILE).read_bytes()
    damaged = {
        "cut": data[:-1],
        "length": b"\xff" * 8 + data[8:],
        "offsets": data.replace(b'offsets":[0,', b'offsets":[1,'),
    }
    Path(FILE).write_bytes(damaged.get(damage, data))
    update(way, copy := "copy.safetensors" if path == FILE else "copy/", start=path)
    update(way, path)
    assert bits_in(path) == bits_in(copy) == bits_of(VERSIONS[1])
    assert metadata_in(path) == metadata_in(copy) == {"license": "ours"}


@file_and_folder
def test_subset_rename_and_wrapper_prefixes_apply(path):
    state = VERSIONS[1] | {"head": np.ones(3, "f4")}
    publish_all("store", [{f"MODULE.{name.upper()}": x for name, x in state.items()}])
    save_one_shard(VERSIONS[0])
    subscriber = gradwire.WeightSubscriber("store", subset=True, rename=str.lower)
    assert subscriber.update_checkpoint(path).skipped == ("MODULE.HEAD",)
    assert bits_in(path) == bits_of(VERSIONS[1])


@both_ways
@pytest.mark.parametrize("name", ["extra", "bias"])
def test_a_file_takes_new_tensors_and_shapes_with_a_warning(way, name):
    publish_all("store", [state := VERSIONS[1] | {name: np.ones(3, "f2")}])
    save_one_shard(VERSIONS[0])
    update_with_warning(way, FILE, f"'{name}'")
    assert (bits_in(FILE), metadata_in(FILE)) == (bits_of(state), {"license": "ours"})


def test_the_command_restores_a_published_file_and_warns_of_what_that_removes():
    Path("part.safetensors").write_bytes(part := model({"bias": VERSIONS[1]["bias"]}))
    run("delta", "--chain", "store", "part.safetensors")
    save_one_shard(VERSIONS[0])
    update_with_warning("command", FILE, "lacks tensor")
    assert Path(FILE).read_bytes() == part


def test_the_command_overwrites_a_file_with_further_tensors_and_warns():
    publish_all("store", VERSIONS[:2])
    save_one_shard(VERSIONS[0] | {"dropped": np.ones(3, "f4")})
    update_with_warning("command", FILE, "lacks tensor 'dropped'")
    assert bits_in(FILE) == bits_of(VERSIONS[1])


def test_the_command_overwrites_a_file_of_another_model():
    publish_all("store", VERSIONS[:1])
    save_one_shard({"other": np.ones(3, "f4")})
    update("command", FILE)
    assert bits_in(FILE) == bits_of(VERSIONS[0])


@both_ways
def test_a_new_folder_gets_the_side_files_but_no_old_weights(way):
    publish_all("store", VERSIONS[:2])
    save_one_shard(VERSIONS[0])
    needed = ["speakers.pt", "tokenizer.bin", "head.safetensors", "2_Dense/model.safetensors"]
    old = ["ema.safetensors", "optimizer.pt", "original/consolidated.00.pth"]
    for name in [*needed, *old, ".git/config", "../outside/vocabulary.txt", "large.pt"]:
        Path("own", name).parent.mkdir(exist_ok=True)
        Path("own", name).write_bytes(model({"linear": np.ones(3, "f4")}))
    shutil.copy(FILE, "own/ema.safetensors")
    os.truncate("own/large.pt", 2**26 + 1)
    Path("own/linked").symlink_to("../outside")
    Path("outside/circle").symlink_to("../own")
    update_with_warning(way, "own/new/", "large.pt", start="own/")
    found = {name for name, (content, *_) in snapshot(Path("own/new")).items() if content}
    assert found == {*needed, "linked/vocabulary.txt", "model.safetensors"}
    Path("own/large.pt").unlink()
    report = gradwire.WeightSubscriber("store").update_checkpoint("own/new", start="own")
    assert list(report.not_copied) == old


@both_ways
def test_a_refused_update_leaves_no_new_folder(way):
    publish_all("store", VERSIONS[:1])
    with pytest.raises((AssertionError, gradwire.ArgumentError), match="--from or start="):
        update(way, "new/")
    assert os.listdir() == ["store"]


@pytest.fixture
def reader():
    """The descriptor of the folder "own", with a shared lock."""
    publish_all("store", VERSIONS[:2])
    save_one_shard(VERSIONS[0])
    fcntl.flock(descriptor := os.open("own", os.O_RDONLY), fcntl.LOCK_SH)
    yield descriptor
    os.close(descriptor)


@pytest.mark.slow
@both_ways
@file_and_folder
def test_a_writer_waits_for_the_lock_and_then_takes_the_newest_version(way, path, reader):
    with ThreadPoolExecutor() as pool:
        writer = pool.submit(update, way, path, may_wait=True)
        has_ended = wait([writer], timeout=0.2).done
        publish_all("store", VERSIONS[2:3], first=2)
        fcntl.flock(reader, fcntl.LOCK_UN)
        writer.result()
    assert not has_ended
    assert bits_in(path) == bits_of(VERSIONS[2])


def test_a_waiting_subscriber_can_be_interrupted(reader):
    subscriber = gradwire.WeightSubscriber("store")
    former = signal.signal(signal.SIGALRM, signal.default_int_handler)
    with pytest.raises(KeyboardInterrupt):  # noqa: PT012
        signal.setitimer(signal.ITIMER_REAL, 0.1)
        subscriber.update_checkpoint("own")
    signal.signal(signal.SIGALRM, former)


@pytest.mark.slow
@pytest.mark.parametrize("is_published_as_folder", [False, True])
def test_concurrent_writers_leave_one_version(is_published_as_folder):
    for number, state in enumerate(VERSIONS[:4]):
        save_model("own", state)
        if is_published_as_folder:
            run("delta", "--chain", "store", "own")
        else:
            publish_all("store", [state], first=number)
    callers = ["command", "subscriber"] * 2
    write = functools.partial(update, start="own", may_wait=True)
    with ThreadPoolExecutor(4) as pool:
        for path in ("a/", "a/", "b/c/", "b/c/"):
            list(pool.map(write, callers, [path] * 4, range(4)))
            assert bits_in(path) in map(bits_of, VERSIONS[:4])


def test_a_tensor_without_a_place_is_reported():
    publish_all("store", [VERSIONS[1] | {"value_head": np.ones(3, "f4")}])
    save_model("own", VERSIONS[0])
    with pytest.raises(gradwire.ArgumentError, match="subset=True"):
        update("subscriber", "own")
    run("checkout", "-f", "store", "-o", "own/", code=1, warns="'value_head', but neither own/")
    assert bits_in("own") == bits_of(VERSIONS[0])
    report = gradwire.WeightSubscriber("store", subset=True).update_checkpoint("own")
    assert report.skipped == ("value_head",)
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


def program_for(way, path):
    if way == "command":
        return [TOOL, "checkout", "-f", "store", "-o", path]
    script = f"import gradwire; gradwire.WeightSubscriber('store').update_checkpoint('{path}')"
    return [sys.executable, "-B", "-c", script]


@pytest.mark.slow
@both_ways
@file_and_folder
def test_a_mount_without_links_and_renames_is_updated(way, path):
    publish_all("store", VERSIONS[:2])
    save_checkpoint(path, VERSIONS[0])
    names = set(os.listdir("own"))
    assert not run_with_failures(program_for(way, path), {"FAILURE": "no rename"}).stderr
    assert (bits_in(path), set(os.listdir("own"))) == (bits_of(VERSIONS[1]), names)
