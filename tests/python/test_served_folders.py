"""Updates of model folders as the Hub, containers and shared volumes present them."""

import fcntl
import json
import os
import shutil
import struct
import subprocess
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import gradwire
import numpy as np
import pytest
from cli_testing import TOOL, model, run, snapshot
from file_faults.scenarios import INDEX, save_model, weights
from killing import _failing_files, run_with_failures
from safetensors.numpy import load_file
from weight_versions import CountingStore

pytestmark = pytest.mark.slow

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


def write(folder, files):
    for name, content in files.items():
        Path(folder, name).parent.mkdir(parents=True, exist_ok=True)
        Path(folder, name).write_bytes(content)


def refuse(caller, words, code=1, path="out/"):
    before = contents("out")
    if caller == "command":
        run("checkout", "-f", "store", "-o", path, code=code, warns=words)
    else:
        with pytest.raises(gradwire.GradwireError, match=words):
            update(caller, path)
    assert contents("out") == before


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


def test_a_subset_keeps_its_shards_and_tokenizer_and_gets_the_published_head():
    own = {"config.json": b"own", "tokenizer.json": b"own"}
    write("single", own | {"model.safetensors": model(weights(0))})
    write("new", dict.fromkeys([*own, "special_tokens_map.json"], b"new"))
    for version, folder in enumerate(["single", "new"]):
        write(folder, {HEAD: model({"v": weights(version)["a"]})})
    publish("new")
    update("python", "single", subset=True)
    new = {name: contents("new")[name] for name in (".", "head", "head/config.json", HEAD)}
    assert contents("single") == own | new | {"model.safetensors": model(weights(1))}


@both_callers
@pytest.mark.parametrize("name", ["weights.safetensors", "model.safetensors"])
def test_weights_that_no_loader_would_take_go_into_the_old_shards(caller, name):
    prefix = "_orig_mod." * (name == "model.safetensors")
    state = {prefix + key: x for key, x in weights(1).items()}
    write("odd", {name: model(state), "config.json": b"{}", "head/config.json": b"1"})
    publish("odd")
    update(caller)
    assert contents("out") == contents("new") | {"config.json": b"{}"}


@both_callers
@pytest.mark.parametrize("folder", [".", "unet"])
def test_shards_and_a_single_file_replace_each_other(caller, folder):
    write(Path("single", folder), {"model.safetensors": model(weights(2))})
    shutil.copytree("new", Path("sharded", folder), ignore=shutil.ignore_patterns("head"))
    for name, removed in [("sharded", ""), ("single", INDEX), ("sharded", "model.safetensors")]:
        publish(name)
        if removed:
            run("checkout", "store", "-o", "served/", code=2, warns="let -f remove it")
        update(caller, "served/", warns=removed)
        assert contents("served") == contents(name)


@both_callers
def test_a_later_version_gets_no_part_of_the_base_models_tokenizer(caller):
    write("out", {"tokenizer.json": b"old", "special_tokens_map.json": b"old"})
    write("new", {"vocab.txt": b"new", "tokenizer_config.json": b"new"})
    publish("new")
    update(caller, "served/", start="out")
    gradwire.WeightPublisher("store").publish(1, weights(2))
    update(caller, "served/", start="out")
    assert contents("served").keys() == contents("new").keys()


@both_callers
def test_tokenizer_settings_without_a_vocabulary_keep_the_old_one(caller):
    old = {"tokenizer.json": b"old", "chat_template.jinja": b"old"}
    write("out", old)
    write("new", {"tokenizer_config.json": b"new"})
    publish("new")
    update(caller, warns="keeping chat_template.jinja, which")
    assert contents("out") == contents("new") | old


NESTED = b'{"image_processor": {"size": NaN}}'
PROCESSOR = "processor_config.json"
IMAGES = "preprocessor_config.json"
VIDEOS = "video_preprocessor_config.json"
AUDIO = "audio_tokenizer_config.json"
GENERATION = "generation_config.json"
DERIVED = b'{"_from_model_config": true, "eos_token_id": 1}'
TOKENIZER = {"tokenizer.json": b"new", "tokenizer_config.json": b"{}"}
LISTED_TOKENS = {"tokenizer_config.json": b'{"added_tokens_decoder": {}}'}
TOKEN_FILES = {"added_tokens.json": b"{}", "special_tokens_map.json": b"{}"}
TEMPLATES = ["chat_template.jinja", "chat_template.json", "additional_chat_templates/tools.jinja"]
ADAPTER = {"adapter_config.json": b"{}", "adapter_model.safetensors": model(weights(3))}


def files_in(folder: str | Path) -> dict[str, bytes]:
    return {name: content for name, content in contents(folder).items() if content is not None}


@pytest.mark.parametrize(("caller", "folder"), [("command", "."), ("python", "unet")])
@pytest.mark.parametrize(
    ("old", "new", "removed"),
    [
        ({PROCESSOR: NESTED}, {IMAGES: b"{}"}, [PROCESSOR]),
        ({PROCESSOR: b'{"cut": '}, {IMAGES: b"{}"}, [PROCESSOR]),
        ({PROCESSOR: NESTED}, {VIDEOS: b"{}"}, []),
        ({PROCESSOR: b'{"video_processor": {}}'}, {VIDEOS: b"{}"}, [PROCESSOR]),
        ({PROCESSOR: b'{"chat_template": ""}'}, {TEMPLATES[0]: b"new"}, [PROCESSOR]),
        ({PROCESSOR: NESTED, IMAGES: b"{}"}, {"tokenizer.json": b"new"}, []),
        ({IMAGES: b"{}"}, {PROCESSOR: b"{}"}, []),
        ({VIDEOS: b"{}"}, {IMAGES: b"{}"}, [VIDEOS]),
        ({AUDIO: b""}, {PROCESSOR: b'{"audio_tokenizer": {}}'}, [AUDIO]),
        ({GENERATION: DERIVED}, {"config.json": b'{"eos_token_id": 2}'}, [GENERATION]),
        ({"tokenizer.json": b"old"}, {"spiece.model": b"new"}, ["tokenizer.json"]),
        ({"tokenizer.model": b"old"}, {"vocab.txt": b"new"}, ["tokenizer.model"]),
        ({"tekken.json": b"old"}, TOKENIZER, ["tekken.json"]),
        (TOKEN_FILES, TOKENIZER, list(TOKEN_FILES)),
        (LISTED_TOKENS, {"tokenizer.json": b"new"}, list(LISTED_TOKENS)),
        ({TEMPLATES[0]: b"old"}, {PROCESSOR: b'{"chat_template": ""}'}, TEMPLATES[:1]),
        (dict.fromkeys(TEMPLATES, b"old"), {TEMPLATES[0]: b"new"}, TEMPLATES[1:]),
        ({TEMPLATES[1]: b"old"}, {"tokenizer_config.json": b'{"chat_template": null}'}, []),
        ({TEMPLATES[1]: b"x"}, {"tokenizer_config.json": b'{"chat_template": ""}'}, TEMPLATES[1:2]),
        ({"tokenizer.json": b"old"}, {"normalizer.json": b"{}"}, []),
        ({"adapter_config.json": b"{}"}, {"config.json": b"{}"}, ["adapter_config.json"]),
    ],
)
def test_settings_of_the_base_stay_unless_they_override_the_version(
    caller: str, folder: str, old: dict[str, bytes], new: dict[str, bytes], removed: list[str]
) -> None:
    write(Path("base", folder), old | {"model.safetensors": model(weights(0))})
    write(Path("trained", folder), new | {"model.safetensors": model(weights(1))})
    publish("trained")
    expected = {name: old[name] for name in old if name not in removed}
    expected |= files_in(Path("trained", folder))
    update(caller, "served/", start="base")
    update(caller, "base/", warns=f"{max(removed)}, which would override" if removed else "")
    assert files_in(Path("served", folder)) == files_in(Path("base", folder)) == expected


@pytest.mark.parametrize(("caller", "folder"), [("command", "."), ("python", "unet")])
@pytest.mark.parametrize(
    ("old", "new"),
    [
        (dict.fromkeys(["normalizer.json", "spiece.model", "tokenizer.model"], b"old"), TOKENIZER),
        ({"merges.txt": b"old"}, {"vocab.json": b"new"}),
        (TOKEN_FILES, TOKENIZER | LISTED_TOKENS),
        ({"added_tokens.json": b"{}"}, {"tokenizer_config.json": b"{}"}),
        ({"special_tokens_map.json": b"{}", "tokenizer_config.json": b"{}"}, {"vocab.txt": b"new"}),
        ({TEMPLATES[0]: b"old"}, TOKENIZER),
        ({GENERATION: DERIVED}, {"config.json": b'{"eos_token_id": 1}'}),
        ({GENERATION: DERIVED.replace(b"1", b"[1, 7]")}, {"config.json": b'{"eos_token_id": 1}'}),
        ({GENERATION: b'{"eos_token_id": 1}'}, {"config.json": b'{"eos_token_id": 2}'}),
        ({GENERATION: b'{"cut": '}, {"config.json": b"[]"}),
        ({IMAGES: b"{}", VIDEOS: b"{}"}, {PROCESSOR: NESTED}),
        ({AUDIO: b"{}", TEMPLATES[1]: b"old"}, {PROCESSOR: b"{}"}),
    ],
)
def test_settings_that_complete_the_version_are_kept_and_named(caller, folder, old, new):
    write(Path("base", folder), old | {"model.safetensors": model(weights(0))})
    write(Path("trained", folder), new | {"model.safetensors": model(weights(1))})
    publish("trained")
    words = "keeping " + ", ".join(str(Path(folder, name)) for name in old) + ", which"
    for path, start in [("served/", "base"), ("served/", "base"), ("base/", None)]:
        update(caller, path, start, warns=words)
        assert files_in(Path(path, folder)) == old | files_in(Path("trained", folder))


@both_callers
def test_a_file_of_the_base_that_joins_the_outputs_own_tokenizer_is_named(caller):
    write("out", TOKENIZER)
    write("base", {"normalizer.json": b"{}"})
    gradwire.WeightPublisher("store").publish(1, weights(1))
    update(caller, start="base", warns="base/normalizer.json: ")
    assert Path("out/normalizer.json").exists()


@both_callers
@pytest.mark.parametrize("kind", ["processor", "adapter"])
def test_a_later_version_gets_no_settings_that_override_an_earlier_one(
    caller: str, kind: str
) -> None:
    write("out", {PROCESSOR: NESTED, "config.json": b"{}", GENERATION: DERIVED})
    config = b'{"eos_token_id": 2}'
    whole = {IMAGES: b"{}", "config.json": config, "model.safetensors": model(weights(1))}
    write("trained", whole if kind == "processor" else ADAPTER)
    publish("trained")
    update(caller, "served/", start="out")
    names = files_in("served").keys()
    assert (PROCESSOR if kind == "processor" else "config.json") not in names
    gradwire.WeightPublisher("store").publish(1, weights(2))
    update(caller, "served/", start="out")
    assert files_in("served").keys() == names


def test_a_subset_keeps_its_processor() -> None:
    write("out", {IMAGES: b"{}"})
    write("new", {PROCESSOR: NESTED})
    publish("new")
    update("python", subset=True)
    assert contents("out").keys() ^ contents("new").keys() == {IMAGES, PROCESSOR}


@both_callers
def test_an_adapter_gets_neither_the_configuration_nor_the_weights_that_it_names(
    caller: str,
) -> None:
    config = b'{"transformers_weights": "tuned.safetensors"}'
    write("base", {"config.json": config, "tuned.safetensors": model({"w": np.ones(3, "f4")})})
    write("trained", ADAPTER)
    publish("trained")
    update(caller, "served/", start="base")
    assert files_in("served") == ADAPTER


@both_callers
def test_the_weights_of_an_adapter_get_its_configuration_from_the_base(caller: str) -> None:
    write("base", ADAPTER)
    write("trained", {"adapter_model.safetensors": model(weights(1))})
    publish("trained")
    update(caller, "served/", start="base")
    assert files_in("served") == ADAPTER | files_in("trained")


@both_callers
@pytest.mark.parametrize("folder", [".", "unet"])
def test_unknown_files_beside_a_published_configuration_are_named(caller: str, folder: str) -> None:
    unknown = ["extra/speakers.json", "modeling.py", "unheard_of.json"]
    many = [f"data/{i}.csv" for i in range(9)]
    write(Path("base", folder), dict.fromkeys(unknown + many, b"old"))
    Path("base", folder, "extra/circle").symlink_to("..")
    write("base", {"elsewhere.json": b"old"} if folder != "." else {})
    write(Path("trained", folder), {"model.safetensors": model(weights(1))})
    publish("trained")
    update(caller, "quiet/", start="base")
    write(Path("trained", folder), {"config.json": b"{}"})
    publish("trained")
    prefix = "" if folder == "." else "unet/"
    words = "keeping " + ", ".join(prefix + name for name in ["data/", *unknown]) + ", which"
    update(caller, "served/", start="base", warns=words)
    update(caller, "base/", warns=words)
    assert files_in("served") == files_in("quiet") | files_in("trained")


@both_callers
def test_old_weights_in_another_format_are_named(caller: str) -> None:
    write("out", dict.fromkeys(["onnx/model.onnx", "pytorch_model.bin"], b"old"))
    write("new", {"config.json": b"{}"})
    publish("new")
    update(caller, warns="keeping onnx/model.onnx, pytorch_model.bin, which")


@both_callers
def test_an_ordinary_update_prints_no_warning(caller: str) -> None:
    documents = ["README.md", "LICENSE", ".gitattributes", ".cache/a", "assets/plot.png"]
    state = ["trainer_state.json", "training_args.bin", "checkpoint-5/x", "original/params.json"]
    parts = ["tokenizer.json", IMAGES, TEMPLATES[1], "vae/config.json", "vae/model.safetensors"]
    write("out", dict.fromkeys([*documents, *state, *parts, "config.json"], b"{}"))
    write("new", {"config.json": b"{ }"})
    publish("new")
    update(caller, "served/", start="out")
    update(caller)
    assert files_in("new").items() <= files_in("out").items()
    assert files_in("new").keys() | set(parts) <= files_in("served").keys() & files_in("out").keys()


@needs_root
def test_a_subfolder_that_cannot_be_listed_is_named() -> None:
    write("out", {"private/x": b""})
    os.chown("out/private", 1001, 1001)
    os.chmod("out/private", 0o700)
    write("new", {"config.json": b"{}"})
    publish("new")
    command = ["setpriv", "--bounding-set=-all", "--inh-caps=-all", *program("command")]
    assert b"keeping private/, " in subprocess.run(command, capture_output=True, check=True).stderr


@both_callers
@pytest.mark.parametrize("folder", [".", "unet"])
def test_old_variants_and_shards_are_removed_but_no_module_of_such_a_name(
    caller: str, folder: str
) -> None:
    variants = ["model.fp16.safetensors", "model.bf16-00001-of-00001.safetensors"]
    variants += ["model.safetensors.index.bf16.json", "pytorch_model.fp16.bin"]
    module = {"model.head.safetensors": model({"v": np.ones(3, "f4")})}
    save_model(Path("base", folder), 0, "abc")
    write(Path("base", folder), dict.fromkeys(variants, model(weights(0))) | module)
    save_model(Path("trained", folder), 1, ["ab", "c"])
    write(Path("trained", folder), {"model.bf16.safetensors": model(weights(1))})
    publish("trained")
    run("checkout", "store", "-o", "base/", code=2, warns="let -f remove it")
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*which would override")
        update(caller, "base/", warns="model.head.safetensors, which may")
    assert files_in(Path("base", folder)) == files_in(Path("trained", folder)) | module


@both_callers
@pytest.mark.parametrize("folder", [".", "unet"])
def test_a_published_variant_is_written_and_leaves_no_old_model(caller: str, folder: str) -> None:
    write(Path("base", folder), {"model.safetensors": model(weights(0))})
    write(Path("trained", folder), {"model.ema.safetensors": model(weights(1))})
    publish("trained")
    update(caller, "base/", warns="" if folder == "." else "removing unet/model.safetensors")
    updated = {"model.safetensors": model(weights(1))} if folder == "." else {}
    assert files_in("base") == files_in("trained") | updated


@both_callers
def test_old_weights_are_named_in_every_folder_that_gets_new_ones(caller: str) -> None:
    write("base", {"unet/ema.safetensors": model(weights(0))})
    for folder in ("trained/unet", "trained/vae"):
        write(folder, {"model.safetensors": model(weights(1))})
    publish("trained")
    update(caller, "base/", warns="unet/ema.safetensors")


@both_callers
def test_no_file_is_removed_through_a_linked_folder(caller):
    write("elsewhere", {"tools.jinja": b"old"})
    Path("out/additional_chat_templates").symlink_to("../elsewhere")
    write("new", {"chat_template.jinja": b"new"})
    publish("new")
    refuse(caller, "additional_chat_templates is a symbolic link", code=2)


@both_callers
@pytest.mark.parametrize(
    ("config", "words"),
    [
        (b"{}", "config.json is for another shape of 'c'"),
        (b'{"transformers_weights": "lost.safetensors"}', "lacks"),
    ],
)
def test_a_version_without_a_configuration_must_suit_the_local_one(caller, config, words):
    write("out", {"config.json": config})
    if words == "lacks":
        Path("out", INDEX).unlink()
    write("wider", {"model.safetensors": model(weights(1) | {"c": np.ones(3, "f4")})})
    publish("wider")
    refuse(caller, words)


@both_callers
def test_an_unreadable_configuration_is_not_passed_over(caller):
    write("out", {"config.json": b'{"transformers_weights": "tuned.safet'})
    gradwire.WeightPublisher("store").publish(1, weights(1))
    refuse(caller, "config.json is no valid JSON", code=3)


@both_callers
def test_files_that_share_tensor_names_are_not_merged(caller):
    write("twins", dict.fromkeys(["a.safetensors", "b.safetensors"], model(weights(1))))
    publish("twins")
    refuse(caller, "must be a folder", path="out/w.safetensors")


@both_callers
def test_a_missing_anchor_is_named_although_the_weights_are_current(caller):
    publish("out")
    Path("store/00000000.anchor.gw").unlink()
    update(caller, warns="the store lacks 00000000.anchor.gw")


@both_callers
@pytest.mark.parametrize("failure", ["no rename", "no hard links"])
@pytest.mark.parametrize("source", ["new", "single"])
def test_mounts_without_links_are_updated(caller, failure, source):
    write("single", {"model.safetensors": model(weights(1)), "head/config.json": b"1"})
    publish(source)
    done = run_with_failures(program(caller), {"FAILURE": failure})
    assert (done.returncode, contents("out")) == (0, contents(source))


@needs_root
def test_the_root_of_a_volume_can_be_published_continued_and_updated():
    """Without its capabilities, root is held to the modes like any other user."""

    def errors_of(*words):
        command = ["setpriv", "--bounding-set=-all", "--inh-caps=-all", TOOL, *words]
        return subprocess.run(command, capture_output=True, check=True).stderr

    expected = contents("new")
    for folder in ("out", "new"):
        os.mkdir(f"{folder}/lost+found", 0o700)
        os.chown(f"{folder}/lost+found", 1001, 1001)
    assert b"lost+found" in errors_of("delta", "--chain", "store", "new")
    assert not errors_of("checkout", "store", "--from", "out", "-o", "copy/")
    assert not errors_of("checkout", "-f", "store", "-o", "out/")
    assert contents("copy") == expected
    assert contents("out") == contents("new")


@pytest.mark.parametrize("source", ["tensors", "nested", "new", "new.safetensors", "new.npz"])
@pytest.mark.parametrize("start", [None, "old.safetensors"])
def test_both_callers_write_the_same_file(source, start):
    Path("old.safetensors").write_bytes(model(dict(reversed(weights(0).items()))))
    Path("new.safetensors").write_bytes(model(weights(1)))
    np.savez("new.npz", **weights(1))
    if source in ("tensors", "nested"):
        state = weights(1) | ({"schedule": [1, 2]} if source == "nested" else {})
        gradwire.WeightPublisher("store").publish(1, state)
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
@pytest.mark.parametrize("name", ["head/config.json", "config.json", IMAGES, SHARD])
def test_a_mounted_file_stays_and_stops_the_update_if_a_loader_reads_it(caller, name):
    if subprocess.call(["unshare", "-rm", "true"]) != 0:
        pytest.skip("cannot create a mount namespace")
    for folder in ("out", "new"):
        write(folder, dict.fromkeys(["config.json", IMAGES], folder.encode()))
    publish("new")
    before, script = contents("out"), f'mount --bind out/{name} out/{name} && exec "$@"'
    command = ["unshare", "-rm", "sh", "-c", script, "-", *program(caller)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    is_refused = "/" not in name
    assert (done.returncode != 0, f"out/{name}" in done.stderr) == (is_refused, True)
    assert contents("out") == (before if is_refused else contents("new") | {name: b"0"})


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


@pytest.mark.parametrize("holder", ["reader", "writer on another host"])
def test_writers_wait_and_say_so(holder):
    """The waiting writers' flock() does not reach the other host, nor each other."""
    publish("new")
    environment, folder = dict(os.environ), os.open("out", os.O_RDONLY)
    store, is_locked, may_end = CountingStore(), threading.Event(), threading.Event()
    store.before = lambda: (is_locked.set(), may_end.wait())
    if holder == "reader":
        fcntl.flock(folder, fcntl.LOCK_SH)
    else:
        # This writer has the lock while it reads its store, which turns out to be empty.
        ThreadPoolExecutor().submit(gradwire.WeightSubscriber(store).update_checkpoint, "out")
        is_locked.wait()
        environment |= {"FAILURE": "local locks", "LD_PRELOAD": _failing_files()}
    options = {"env": environment, "stderr": subprocess.PIPE}
    with (
        subprocess.Popen(program("command"), **options) as first,
        subprocess.Popen(program("python"), **options) as second,
    ):
        said = [first.stderr.readline(), second.stderr.readline()]
        meanwhile = Path("out/head/config.json").read_text()
        os.close(folder)
        may_end.set()
    assert all(b"waiting for" in line for line in said)
    assert (meanwhile, first.returncode, second.returncode) == ("0", 0, 0)
    assert contents("out") == contents("new")
