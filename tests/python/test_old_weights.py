"""Every command that writes weights names the other copies of the model, and changes none."""

import os
import re
import subprocess
import warnings
from pathlib import Path

import gradwire
import numpy as np
import pytest
from cli_testing import TOOL, model, run
from file_faults.scenarios import save_model, weights

OLD = model(weights(0))
NEW = model(weights(1))
COPIES = {
    "backup/model.safetensors": OLD,
    "consolidated.safetensors": model({"renamed": weights(0)["a"]}),
    "coreml/f32.mlpackage/Data/weights/weight.bin": b"old",
    "ggml-tiny.bin": b"old",
    "ir/encoder.bin": b"old",
    "ir/encoder.xml": b"old",
    "onnx/model.onnx": b"old",
    "openvino/openvino_model.bin": b"old",
    "original/consolidated.00.pth": b"old",
    "pytorch_model.bin": b"old",
    "q4.gguf": b"old",
    "tf_model.h5": b"old",
}
PARTS = {
    "2_Dense/pytorch_model.bin": b"module",
    "config.json": b"{}",
    "openvino/openvino_tokenizer.bin": b"tokenizer",
    "openvino/openvino_tokenizer.xml": b"tokenizer",
    "speakers.pt": b"table",
    "vae/model.safetensors": model({"v": np.ones(3, "f4")}),
}
STATE = {"checkpoint-5/model.safetensors": OLD, "optimizer.pt": b"x", ".cache/model.onnx": b"x"}
FILE = "out/model.safetensors"


def write(folder, files):
    for name, content in files.items():
        Path(folder, name).parent.mkdir(parents=True, exist_ok=True)
        Path(folder, name).write_bytes(content)


@pytest.fixture(autouse=True)
def old_and_new_model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder, content in {"old": OLD, "out": OLD, "new": NEW}.items():
        write(folder, {"model.safetensors": content})
    gradwire.WeightPublisher("tensors").publish(1, weights(1))


def named_in(text):
    lists = re.findall("keeping (.*), which may still hold old weights", text)
    return [name for names in lists for name in names.split(", ")]


def named_by(commands):
    """Run commands that semicolons separate, and return the copies that the last one names."""
    for command in commands.split(";"):
        done = subprocess.run([TOOL, *command.split()], capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
    return named_in(done.stderr)


@pytest.mark.slow
@pytest.mark.parametrize(
    "commands",
    [
        "checkout -qf tensors -o out",
        f"checkout -f tensors -o {FILE}",
        "checkout -f tensors --from old -o ./out/",
        "delta --chain store new; checkout -f store -o out/",
        "delta old new -o deltas; apply -f old deltas -o out",
        f"delta {FILE} new/model.safetensors -o d.gw; apply --in-place {FILE} d.gw",
        f"delta old new -o d; apply -f old d/model.safetensors.gw -o {FILE}",
        "compress new -o packed; decompress -f packed -o ./out/",
        f"compress new/model.safetensors -o {FILE}.gw; decompress -f out",
        f"compress new/model.safetensors -o {FILE}.gw; -df {FILE}.gw",
    ],
)
def test_a_command_names_copies_but_neither_parts_nor_training_state(commands):
    others = COPIES | PARTS | STATE
    write("out", others)
    assert named_by(commands) == list(COPIES)
    assert Path(FILE).read_bytes() == NEW
    assert {name: Path("out", name).read_bytes() for name in others} == others


@pytest.mark.parametrize("path", ["out", FILE])
@pytest.mark.parametrize("subset", [False, True])
def test_a_subscriber_names_the_same_copies(path, subset):
    write("out", COPIES | PARTS | STATE)
    subscriber = gradwire.WeightSubscriber("tensors", subset=subset)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        with pytest.raises(UserWarning, match="old weights"):
            subscriber.update_checkpoint(path)
    assert Path(FILE).read_bytes() == OLD
    with pytest.warns(UserWarning, match="old weights") as caught:
        subscriber.update_checkpoint(path)
    assert [named_in(str(warning.message)) for warning in caught] == [list(COPIES)]
    assert Path(FILE).read_bytes() == NEW


def test_a_new_folder_gets_the_parts_of_the_base_but_no_copies():
    write("old", COPIES | PARTS)
    report = gradwire.WeightSubscriber("tensors").update_checkpoint("fresh", start="old")
    assert set(map(str, report.not_copied)) == set(COPIES)
    assert {name for name in COPIES | PARTS if Path("fresh", name).exists()} == set(PARTS)


def test_a_file_that_may_be_a_part_or_a_copy_is_copied_and_named():
    write("old", {"encoder/pytorch_model.bin": b"unknown"})
    assert named_by("checkout tensors --from old -o fresh/") == ["encoder/pytorch_model.bin"]
    assert Path("fresh/encoder/pytorch_model.bin").exists()


@pytest.mark.parametrize("name", ["model.safetensors", "weights.safetensors"])
def test_a_published_export_is_not_named(name):
    write("out", {"onnx/model.onnx": b"old", "onnx/small.onnx": b"old"})
    write("trained", {name: NEW, "onnx/model.onnx": b"new"})
    assert named_by("delta --chain store trained; checkout -f store -o out") == ["onnx/small.onnx"]


@pytest.mark.parametrize(("size", "named"), [(64 << 20, []), ((64 << 20) + 1, ["best.pt"])])
def test_a_large_file_of_tensors_counts_whatever_its_name(size, named):
    Path("out/best.pt").touch()
    os.truncate("out/best.pt", size)
    assert named_by("checkout -f tensors -o out") == named


def test_a_long_list_is_cut_short():
    names = [f"{i:02}.onnx" for i in range(35)]
    write("out", dict.fromkeys(names, b"old"))
    assert named_by("checkout -f tensors -o out") == [*names[:32], "and 3 more"]


def test_a_pipeline_in_one_file_is_named_when_one_of_its_models_changes():
    write("pipeline", {"model_index.json": b"{}", "v1.ckpt": b"old"})
    write("trained", {"unet/diffusion_pytorch_model.safetensors": NEW})
    assert named_by("delta --chain store trained; checkout -f store -o pipeline") == ["v1.ckpt"]


def test_other_models_in_a_working_folder_are_not_named():
    write(".", {"face_model.onnx": b"other", "project/model.onnx": b"other", "model.onnx": b"old"})
    assert named_by("checkout tensors -o model.safetensors") == ["model.onnx"]


def test_unpacking_a_model_where_it_was_packed_prints_no_warning():
    write("out", {"config.json": b"{}", "onnx/model.onnx": b"current"})
    run("compress", "--rm", FILE)
    run("decompress", "--rm", "out")


def test_the_other_shards_of_a_model_are_no_copies():
    save_model("sharded", 0, "abc")
    shard = "sharded/model-00001-of-00003.safetensors"
    assert named_by(f"compress {shard}; decompress -f {shard}.gw") == []
