"""`gradwire bench --compare` counts what it says, for every kind of file."""

import json

import gradwire
import ml_dtypes
import numpy as np
import pytest
from cli_testing import SAMPLES, model, npy, run
from compression import zstd

RANDOM = np.random.default_rng(0)
GRADIENT = {
    "weight": RANDOM.laplace(0, 1e-3, (200, 100)).astype("f4"),
    "bias": RANDOM.laplace(0, 1e-3, 200).clip(0).astype("f4"),
}


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def compared(content, *options, **expected):
    """Returns the report on a file's bytes or path, without its name."""
    path, stdin = ("-", content) if isinstance(content, bytes) else (content, b"")
    done = run("bench", "--compare", "--json", path, *options, stdin=stdin, **expected)
    (file,) = json.loads(done.stdout)["files"]
    del file["file"]
    return file


def ndzip_words(values):
    (row,) = compared(npy(np.asarray(values, "f4")))["codecs"]
    return round(row["size_fractions"]["ndzip_calculated"] * np.size(values))


def test_the_structure_of_nested_state_is_not_among_the_tensors():
    gradwire.save(GRADIENT, "all.gw")
    gradwire.save({"frozen": None, **GRADIENT}, "some.gw")
    run("decompress", "some.gw", "-o", "some.safetensors")
    assert compared("some.gw") == compared("some.safetensors") == compared("all.gw")


def test_each_codec_is_charged_its_frames_of_the_values():
    (row,) = compared(model(GRADIENT))["codecs"]
    joined = np.concatenate([x.ravel() for x in GRADIENT.values()])
    assert (row["dtype"], row["tensors"], row["original_bytes"]) == ("f32", 2, joined.nbytes)
    assert row["zero_share"] == pytest.approx(np.mean(joined == 0))
    sizes = row["size_fractions"]
    for spec in ("dhuff", "hhuff", "lossless"):
        frames = [gradwire.compress(x, method=spec) for x in GRADIENT.values()]
        assert sizes[spec] == sum(map(len, frames)) / joined.nbytes
    for codec, data in {"zstd": joined, "zstd_planes": joined.view("u1").reshape(-1, 4).T}.items():
        # The two sides may have different releases of zstd.
        size = len(zstd.compress(data.tobytes(), 1))
        assert sizes[codec] == pytest.approx(size / joined.nbytes, abs=0.005)


def test_ndzip_stores_an_offset_and_each_groups_mask_and_nonzero_bit_planes():
    assert ndzip_words([0] * 4096) == 1 + 128
    # Only a block's first value differs from its predecessor, and 1.0 has seven set bits.
    assert ndzip_words([1] * 8192) == 2 * (1 + 128 + 7)
    # A change of sign is a difference of 1 or -1, which take the lowest and the highest plane.
    assert ndzip_words([0.0, -0.0] * 2048) == 1 + 128 * 3
    assert ndzip_words([0] * 4099) == 1 + 128 + 3


@pytest.mark.slow
def test_the_baselines_take_every_value_of_a_file_that_exceeds_their_block():
    assert ndzip_words(np.zeros(4097 * 4096 + 3)) == 4097 * (1 + 128) + 3


def test_the_gradient_behind_a_pooling_to_7_by_7_is_far_smaller_than_with_ndzip():
    errors, features = np.random.default_rng(0).standard_normal((2, 32, 512), np.float32)
    (row,) = compared(npy((errors[:, :32] @ features.clip(0)).repeat(49, axis=1)))["codecs"]
    assert row["size_fractions"]["lossless"] < 0.3 * row["size_fractions"]["ndzip_calculated"]


@pytest.mark.parametrize(
    "dtype", ["f4", "f8", "f2", "bfloat16", "float8_e4m3fn", "float8_e5m2fnuz"]
)
def test_the_fp8_codes_are_those_of_the_rounded_values(dtype):
    generator = np.random.default_rng(0)  # The wide range of scales reaches fp8's subnormals.
    x = (generator.laplace(size=20_000) * 2.0 ** generator.integers(-34, 4, 20_000)).astype(dtype)
    rows, x = compared(gradwire.compress(x))["gennorm"], x.astype("f4")
    for row, fp8 in zip(rows, (ml_dtypes.float8_e5m2, ml_dtypes.float8_e4m3fn), strict=True):
        shift = np.floor(np.log2(float(ml_dtypes.finfo(fp8).max) / abs(x).max()))
        rounded = np.ldexp(x, int(shift)).astype(fp8)
        shares = np.unique(rounded.view("u1"), return_counts=True)[1] / x.size
        frame = gradwire.compress(rounded, method="lossless(tables=gennorm)")
        assert row["bits_per_value"]["entropy"] == pytest.approx(-shares @ np.log2(shares))
        assert row["bits_per_value"]["gennorm"] == 8 * len(frame) / x.size


def test_gennorm_fits_a_laplace_distribution_better_than_a_normal_model():
    report = compared(model(GRADIENT))
    for row in report["gennorm"]:
        bits = row["bits_per_value"]
        assert row["beta"] == pytest.approx(1, abs=0.05)
        assert bits["entropy"] < bits["counted"] <= bits["gennorm"] < bits["normal"]
    # The RMS is sqrt(2) scales. 70 values are expected there, with a deviation of 12%.
    tail = np.exp(-4 * np.sqrt(2))
    expected = {"observed": tail, "gennorm": tail, "normal": 6.3e-5}
    assert report["tail_shares"] == pytest.approx(expected, rel=0.3)


def test_every_kind_of_file_gives_the_same_tables(tmp_path):
    expected = compared(model(GRADIENT))
    (tmp_path / "folder").mkdir()
    gradwire.save(GRADIENT, "folder/saved.gw")
    np.savez_compressed("arrays.npz", **GRADIENT)
    run("compress", "arrays.npz", "-o", "arrays.gw")
    frames = b"".join(map(gradwire.compress, GRADIENT.values()))
    for content in ("folder/saved.gw", "folder", "arrays.npz", "arrays.gw", frames):
        assert compared(content) == expected
    weight = GRADIENT["weight"]
    raw = compared(weight.tobytes(), "--dtype=f32", "--shape=200,100")
    assert raw == compared(npy(np.asfortranarray(weight, ">f4")))


def test_each_dtype_has_a_row_and_only_floats_are_fitted():
    others = {"steps": np.arange(9), "zeros": np.zeros(9, "f2"), "empty": np.ones(0, "bfloat16")}
    report = compared(model(GRADIENT | others))
    ndzip = {row["dtype"]: row["size_fractions"]["ndzip_calculated"] for row in report["codecs"]}
    assert ndzip == {"f32": pytest.approx(1, abs=0.1), "f16": None, "i64": None}
    assert report["gennorm"] == compared(model(GRADIENT))["gennorm"]
    assert (
        b"no finite, nonzero floats" in run("bench", "--compare", "-", stdin=model(others)).stdout
    )


def test_an_overflowed_tensor_is_sized_but_not_fitted():
    report = compared(model(GRADIENT | {"head": np.float32([1, np.inf])}), warns="'head'")
    assert report["codecs"][0]["tensors"] == 3
    assert report["gennorm"] == compared(model(GRADIENT))["gennorm"]


def test_a_lossy_file_is_measured_with_a_warning():
    report = compared(gradwire.compress(GRADIENT["weight"], method="topk"), warns="lossy")
    assert report["codecs"][0]["zero_share"] > 0.9


def test_the_text_has_the_figures_of_the_json():
    report, text = compared(SAMPLES[0]), run("bench", "--compare", SAMPLES[0]).stdout.decode()
    rows = [" ".join(line.split()) for line in text.splitlines() if SAMPLES[0].name in line]
    sizes, bits = report["codecs"][0]["size_fractions"], report["gennorm"][0]["bits_per_value"]
    assert rows[0].endswith(" ".join("-" if x is None else f"{x:.4f}" for x in sizes.values()))
    assert rows[1].endswith(" ".join(f"{x:.3f}" for x in bits.values()))
    assert rows[3].endswith(" ".join(f"{x:.5f}" for x in report["tail_shares"].values()))
    assert "Calculated" in text


@pytest.mark.parametrize(
    ("name", "content", "code"),
    [
        ("missing.gw", None, 2),
        ("empty", b"", 1),
        ("cut.safetensors", model(GRADIENT)[:-1], 3),
        ("cut.gw", gradwire.compress(GRADIENT["weight"])[:-1], 3),
    ],
    ids=["missing", "empty", "truncated", "truncated frame"],
)
def test_a_bad_file_is_named_and_loses_no_other(tmp_path, name, content, code):
    if content is not None:
        (tmp_path / name).write_bytes(content)
    done = run("bench", "--compare", "--json", name, SAMPLES[0], code=code)
    assert done.stderr.startswith(f"gradwire: {name}: ".encode())
    assert [file["file"] for file in json.loads(done.stdout)["files"]] == [str(SAMPLES[0])]


def test_a_delta_is_refused_with_the_remedy():
    np.save("old.npy", GRADIENT["weight"])
    run("delta", "old.npy", "old.npy", "-o", "delta.gw")
    run("bench", "--compare", "delta.gw", code=1, warns="gradwire apply")


def test_flags_for_speeds_are_refused_and_a_compressed_file_is_not_timed():
    run("bench", "--compare", "--method=hhuff", SAMPLES[0], code=1, warns="--method")
    run("bench", "-", stdin=gradwire.compress(GRADIENT["bias"]), code=1, warns="--compare")
