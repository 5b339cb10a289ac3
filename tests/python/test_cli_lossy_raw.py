"""Lossy compression with --dtype changes raw values, but never a header or text."""

import bz2
import gzip
import io
import json
import lzma
import pickle
import struct
import tarfile
import zipfile
from collections.abc import Iterator
from pathlib import Path

import ml_dtypes
import numpy as np
import pytest
from cli_testing import model, npy, run

VALUES = np.random.default_rng(0).normal(0, 1e-3, (32, 64)).astype("<f4")
RAW = VALUES.tobytes()
FLOATS = {"f32": np.float32, "bf16": ml_dtypes.bfloat16, "f16": np.float16}
METHOD = "--method=topk(keep=0.1,dense_vectors=false)"
OPTIONS = [METHOD, "--budget=50%", "--max-error=0.01"]


def padded(content: bytes) -> bytes:
    return content + bytes(-len(content) % 4)


def zipped(name: str) -> bytes:
    with zipfile.ZipFile(out := io.BytesIO(), "w") as archive:
        archive.writestr(zipfile.ZipInfo(name), npy(VALUES))
    return out.getvalue()


def pickled(protocol: int) -> bytes:
    candidates = (pickle.dumps({"w" * n: VALUES}, protocol) for n in range(1, 5))
    return next(content for content in candidates if len(content) % 4 == 0)


def table(values: np.ndarray, form: str, header: str = "") -> str:
    np.savetxt(out := io.StringIO(), values, form, ",", header=header)
    return out.getvalue()


def texts() -> Iterator[bytes]:
    for text in (
        table(VALUES, "%+.4e"),
        table(VALUES, "%g", "Größe,重み"),
        table(VALUES > 0, "%d"),
        json.dumps({"weight": VALUES.tolist()}),
        "step,loss\r\n1,0.5\r\n2,nan\r\n",
    ):
        for encoding in (
            "utf-8",
            "utf-8-sig",
            "latin-1",
            "utf-16",
            "utf-16-le",
            "utf-16-be",
            "utf-32",
        ):
            candidates = ((text + "\n" * n).encode(encoding, "replace") for n in range(4))
            yield next(content for content in candidates if len(content) % 4 == 0)


FILES = {
    "GGUF": [b"GGUF" + struct.pack("<IQQ", 3, 1, 0) + RAW],
    ".npy": [npy(VALUES)],
    ".npz": [zipped("w.npy")],
    ".safetensors": [model({"w": VALUES})],
    "torch.save": [zipped("m/data.pkl"), pickle.dumps(0x1950A86A20F9469CFC6C, 2) + RAW],
    "pickle": [pickled(protocol) for protocol in (0, 2, 3, 4, 5)],
    "ONNX": [b"\x08\x09\x12\x07pytorch\x3a\x80\x40" + RAW + b"\x42\x04\x0a\x00\x10\x11"],
    "HDF5": [bytes(offset) + b"\x89HDF\r\n\x1a\n" + RAW for offset in (0, 512)],
    "zip archive": [zipped("weights")],
    "tar": [tarfile.TarInfo("w").tobuf() + RAW],
    "gzip": [gzip.compress(RAW, mtime=0)],
    "bzip2": [bz2.compress(RAW)],
    "xz": [lzma.compress(RAW)],
    "header": [
        b"ply\nformat binary_little_endian 1.0\nelement vertex 2048\nend_header\n" + RAW,
        b"\x81\xa1w\xc8\x20\x0f\x01\x93\x92\x20\x40\xa7float32\xc5\x20\x00" + RAW,
    ],
    "text": list(texts()),
}


def write_all(folder: Path, contents: list[bytes]) -> list[Path]:
    paths = [folder / f"{i}.bin" for i in range(len(contents))]
    for path, content in zip(paths, contents, strict=True):
        path.write_bytes(content)
    return paths


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("kind", FILES)
def test_a_recognized_file_is_refused_and_kept(tmp_path: Path, kind: str, dtype: str) -> None:
    paths = write_all(tmp_path, [padded(content) for content in FILES[kind]])
    said = run("compress", *paths, "--rm", "--dtype", dtype, METHOD, code=1).stderr.decode()
    assert set(tmp_path.iterdir()) == set(paths)
    for line in said.splitlines():
        assert kind in line[line.index(": is ") : line.index("would destroy")]
    run("compress", *paths, "--dtype", dtype)


@pytest.mark.parametrize("option", [*OPTIONS, "--budget=10"])
@pytest.mark.parametrize(
    ("kind", "remedy"),
    [(".npy", b"leave out --dtype"), ("GGUF", b"losslessly"), ("text", b"as .npy")],
)
def test_every_option_refuses_a_pipe(option: str, kind: str, remedy: bytes) -> None:
    done = run("--dtype=f32", "--all-tensors", option, stdin=FILES[kind][0], code=1)
    assert remedy in done.stderr
    assert not done.stdout


def test_a_budget_writes_nothing_if_one_input_is_refused(tmp_path: Path) -> None:
    paths = write_all(tmp_path, [RAW, FILES["GGUF"][0]])
    done = run("compress", *paths, "--dtype=f32", "--all-tensors", "--budget=20%", "--rm", code=1)
    assert b"1.bin: is a GGUF file" in done.stderr
    assert set(tmp_path.iterdir()) == set(paths)


@pytest.mark.parametrize(
    "flags",
    [
        f"--dtype=f32 {METHOD} --exact=data",
        "--dtype=f32 --method=topk(dense_below=100000)",
        "--dtype=f32 --all-tensors --budget=1M",
        "--dtype=f32 --all-tensors --max-error=0",
        f"--dtype=i8 {METHOD}",
        f"--dtype=f8_e4m3 {METHOD}",
    ],
)
def test_a_command_that_changes_nothing_is_not_refused(flags: str) -> None:
    for content in FILES["GGUF"][0], FILES["text"][0]:
        packed = run(*flags.split(), stdin=content, warns="no value has changed").stdout
        assert run("-dc", stdin=packed).stdout == content


@pytest.mark.parametrize("dtype", FLOATS)
def test_raw_arrays_are_taken_even_if_they_are_printable(tmp_path: Path, dtype: str) -> None:
    random = np.random.default_rng(1)
    arrays = [
        *(np.full(n, c) for n in (1, 256) for c in (0, 0.0655, 0.1, 0.7, 1, 2, 12.078431)),
        *(random.random(n) for n in (0, 1, 2, 3, 4, 8, 16)),
        VALUES,
        VALUES * (VALUES > 2e-3),
        np.abs(VALUES * 100).astype(ml_dtypes.float8_e5m2),
        random.uniform(0.63, 0.99, 512),
        random.integers(1, 8, 512),
        random.choice([0.7, 0.175, 2.8], 512),
        random.choice([1 / 16, 1 / 8, 1 / 4, 1 / 2], 512),
        random.uniform(2e-6, 7e-6, 512),
        np.append(VALUES, np.full(512, 0.7)),
        np.append(np.full(512, 0.7), VALUES),
    ]
    contents = [x.astype("f4").astype(FLOATS[dtype]).tobytes() for x in arrays]
    # These start like safetensors, a pickle, ONNX and gzip.
    starts = [bytes(8) + b'{"\0<', b"\x80\2}<", b"\x08\x09\x12<", b"\x1f\x8b\x08<"]
    paths = write_all(tmp_path, contents + [start + bytes(255) + b"." for start in starts])
    told = run("compress", *paths, "--dtype", dtype, METHOD).stdout.decode()
    assert told.count(f"all bytes are taken as {dtype} values") == len(paths)


@pytest.mark.parametrize("option", OPTIONS)
def test_a_pipe_gets_the_note_on_stderr_unless_it_is_quiet(option: str) -> None:
    flags = ["--dtype=f32", "--shape=32x64", option]
    done = run(*flags, stdin=RAW, warns="all bytes are taken as f32 values")
    assert done.stderr.count(b"\n") == 1
    assert run(*flags, "-q", stdin=RAW).stdout == done.stdout


@pytest.mark.parametrize("option", OPTIONS)
@pytest.mark.parametrize(
    ("values", "cause"),
    [
        (VALUES.astype("f8") / 3, b"f64 values stay exact"),
        (VALUES.view("i1"), b"i8 values stay exact"),
        (np.where(VALUES > 3e-3, np.nan, VALUES), b"NaN"),
    ],
    ids=["f64", "i8", "nan"],
)
def test_the_cause_is_named_if_everything_stays_exact(
    tmp_path: Path, option: str, values: np.ndarray, cause: bytes
) -> None:
    np.savez(tmp_path / "m.npz", w=values)
    done = run("compress", tmp_path / "m.npz", option, code=int("budget" in option))
    assert cause in done.stdout + done.stderr
    assert b"dense_vectors" not in done.stdout
