"""Values without a header: when --dtype applies, and when a message recommends it."""

import pickle
from pathlib import Path

import numpy as np
import pytest
from cli_testing import npy, run

VALUES = np.random.default_rng(0).standard_normal((64, 128), np.float32)
RAW = VALUES.tobytes()


@pytest.fixture(autouse=True)
def _headerless_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    VALUES.tofile("g.npy")


def call(line, **expected):
    return run(*line.split(), **expected)


@pytest.mark.parametrize("shape", ["", "--shape 64x128"])
def test_a_headerless_npy_file_takes_the_dtype_that_its_refusal_names(shape):
    call("compress --rm g.npy", code=3, warns="give --dtype")
    call(f"compress --rm g.npy --dtype f32 {shape}")
    assert Path("g.npy.gw").stat().st_size < 0.9 * len(RAW)
    call("decompress g.npy.gw")
    assert Path("g.npy").read_bytes() == RAW


def test_a_headerless_npy_file_in_a_folder_must_be_named():
    call("compress . --dtype f32", code=3, warns="name the file and give --dtype")


def test_a_delta_keeps_a_headerless_npy_file_without_a_header():
    (2 * VALUES).tofile("new.npy")
    call("delta g.npy new.npy --dtype f32 -o d.gw")
    call("apply --in-place g.npy d.gw")
    assert Path("g.npy").read_bytes() == Path("new.npy").read_bytes()


@pytest.mark.parametrize("content", [npy(VALUES)[:-4], npy(VALUES)[:20]], ids=["data", "header"])
def test_a_truncated_npy_file_is_not_taken_for_raw_values(content):
    Path("g.npy").write_bytes(content)
    assert b"--dtype" not in call("compress --rm g.npy --dtype f32", code=3).stderr
    assert Path("g.npy").read_bytes() == content


def test_a_lossy_method_spares_text_that_is_named_npy():
    Path("g.npy").write_text("0.125,0.250,0.5\n" * 512)
    line = "compress --rm g.npy --dtype f32 --method topk(dense_vectors=false)"
    call(line, code=1, warns="is text")


@pytest.mark.parametrize(
    ("command", "code"),
    [("compress", 0), ("bench", 1), ("delta --chain store", 1)],
)
@pytest.mark.parametrize("is_pickle", [False, True])
def test_dtype_is_advised_for_raw_values_but_not_for_a_pickle(command, code, is_pickle):
    Path("g").write_bytes(pickle.dumps({"g": VALUES}) if is_pickle else RAW)
    done = call(f"{command} g", code=code)
    assert (b"--dtype" in done.stdout + done.stderr) == (not is_pickle)


@pytest.mark.parametrize(
    ("name", "warns"), [("t.csv", "raw binary"), ("t.txt", "raw binary"), ("t.raw", ""), ("t", "")]
)
def test_a_tensor_under_the_name_of_a_text_file_warns_that_it_is_binary(name, warns):
    np.savez("m.npz", g=VALUES)
    call("compress m.npz")
    call(f"decompress m.npz.gw --tensor g -o {name}", warns=warns)
    assert Path(name).read_bytes() == RAW
