"""Files of PyTorch and NumPy are coded as tensors, and any other file goes through zstd."""

import io
import os
import zipfile
import zlib
from pathlib import Path

import gradwire
import ml_dtypes
import numpy as np
import pytest
from cli_testing import (
    ROOT,
    bf16_bytes,
    check_round_trip,
    entry,
    info,
    model,
    npy,
    run,
    safetensors,
)
from reference.decoder import decode_archive
from reference.layout import rebuild_files

torch = pytest.importorskip("torch")

RANDOM = np.random.default_rng(0)
# Rows and columns have their own scales, so a wrong shape costs bytes.
MATRIX = (
    RANDOM.normal(size=(256, 128)) * RANDOM.lognormal(0, 3, (256, 1)) * RANDOM.lognormal(0, 3, 128)
).astype("f4")
TENSOR = torch.from_numpy(MATRIX)


def in_flat_buffer(x):
    return torch.cat([x[0], x.flatten()])[128:].view(x.shape)


WRITERS = {
    "a.pt": lambda path, x: torch.save({"w": x}, path),
    "protocol5.PTH": lambda path, x: torch.save([torch.nn.Parameter(x)], path, pickle_protocol=5),
    "legacy.bin": lambda path, x: torch.save({"w": x}, path, _use_new_zipfile_serialization=False),
    "nested.ckpt": lambda path, x: torch.save({"state": {0: {"m": x.T}}, "lr": (0.1, -1)}, path),
    "view.pt": lambda path, x: torch.save(in_flat_buffer(x), path),
    "a.npz": lambda path, x: np.savez(path, w=x.numpy(), none=np.zeros(0)),
    "fortran.npy": lambda path, x: np.save(path, np.asfortranarray(x.numpy())),
    "big-endian.npy": lambda path, x: np.save(path, x.numpy().astype(">f4")),
}


def fraction(path):
    return check_round_trip(path) / path.stat().st_size


@pytest.mark.slow
@pytest.mark.parametrize("name", WRITERS)
def test_tensors_compress_as_in_safetensors_and_have_small_deltas(tmp_path, name):
    old, new, delta = tmp_path / name, tmp_path / f"new-{name}", tmp_path / "d.gw"
    (tmp_path / "w.safetensors").write_bytes(model({"w": MATRIX}))
    WRITERS[name](old, TENSOR)
    assert fraction(old) == pytest.approx(fraction(tmp_path / "w.safetensors"), abs=0.02)
    changed = TENSOR.clone()
    changed[7] *= 1.01
    WRITERS[name](new, changed)
    run("delta", old, new, "-o", delta)
    assert delta.stat().st_size < 0.02 * MATRIX.nbytes  # one row of 256, and the container
    for _ in range(2):
        run("apply", "--in-place", old, delta)
        assert old.read_bytes() == new.read_bytes()


@pytest.mark.parametrize("is_zip", [True, False])
def test_python_loads_the_tensors_of_a_torch_file_by_their_keys(tmp_path, is_zip):
    x = torch.arange(6.0).view(2, 3)
    dtypes = ["bfloat16", "float16", "float64", "int64", "int32", "int16", "int8", "uint8", "bool"]
    dtypes += ["float8_e5m2", "uint16"] * is_zip
    state = {
        "ü": {name: x.to(getattr(torch, name)) for name in dtypes},
        "list": [x, x.detach(), x.clone().T, torch.zeros(0)],
        "complex": x * 1j,
        "strided": x.clone()[:, 0],
    }
    state["cycle"] = state
    torch.save(state, tmp_path / "x.pt", _use_new_zipfile_serialization=is_zip)
    check_round_trip(tmp_path / "x.pt")
    loaded = gradwire.load(tmp_path / "x.pt.gw")
    for name in dtypes:
        array = loaded.pop(f"ü.{name}")
        assert (array.dtype.name, array.tolist()) == (name, state["ü"][name].tolist())
    for i, tensor in enumerate(state["list"]):
        assert loaded.pop(f"list.{i}").tolist() == tensor.tolist()
    assert loaded.pop("complex.real_imag")[..., 1].tolist() == x.tolist()
    assert {name: array.tolist() for name, array in loaded.items()} == {"strided": [0, 3]}


def test_python_loads_the_values_of_a_big_endian_fortran_array(tmp_path):
    np.save(tmp_path / "x.npy", np.asfortranarray(MATRIX.astype(">f4")))
    check_round_trip(tmp_path / "x.npy")
    np.testing.assert_array_equal(gradwire.load(tmp_path / "x.npy.gw")["data"], MATRIX)


def test_deflated_arrays_are_coded_as_tensors(tmp_path):
    old, new, delta = tmp_path / "old.npz", tmp_path / "new.npz", tmp_path / "d.gw"
    arrays = {"w": MATRIX.copy(), "big": MATRIX[0].astype(">f8"), "none": np.zeros(0), "n": 3}
    arrays["fortran"] = np.asfortranarray(MATRIX[:3, :5].astype(">f4"))
    np.savez(old, **arrays)
    stored = check_round_trip(old)
    np.savez_compressed(old, **arrays)
    assert check_round_trip(old) < stored + 0.005 * MATRIX.nbytes
    np.testing.assert_equal(gradwire.load(f"{old}.gw"), arrays)
    arrays["w"][7] *= 1.01
    np.savez_compressed(new, **arrays)
    for version in (old, new):
        run("delta", "--chain", tmp_path / "store", version)
    assert run("checkout", tmp_path / "store", "-o", "-").stdout == new.read_bytes()
    np.testing.assert_equal(gradwire.WeightSubscriber(tmp_path / "store").checkout(), arrays)
    run("delta", old, new, "-o", delta)
    assert delta.stat().st_size < 0.02 * MATRIX.nbytes  # one row of 256, and the container
    for _ in range(2):
        run("apply", "--in-place", old, delta)
        assert old.read_bytes() == new.read_bytes()
    assert b"numpy.savez" in run("compress", new, "--method", "qsgd", code=1).stderr


def test_a_stored_archive_is_deflated_to_the_same_bytes_or_rejected():
    archive = (ROOT / "tests/data/deflated.npz.gw").read_bytes()  # written with --no-checksum
    original = (ROOT / "fuzz/corpus/source_file/deflated.npz").read_bytes()
    assert run("decompress", "-", stdin=archive).stdout == original
    _, layout, entries = decode_archive(archive)
    assert rebuild_files(layout, entries)[b""][0] == original
    damaged = archive.replace(b"raw data", b"new data")
    for command in ("decompress", "verify"):
        assert b"differs from the original" in run(command, "-", stdin=damaged, code=3).stderr


@pytest.mark.parametrize("name", ["a.npz", "a.pt"])
def test_a_zip_file_has_valid_checksums_after_lossy_compression(tmp_path, name):
    path = tmp_path / name
    WRITERS[name](path, TENSOR)
    run("compress", "--rm", path, "--method", "cast", warns="the original values are gone")
    run("decompress", "-q", f"{path}.gw")
    content = run("decompress", "-q", f"{path}.gw", "-o", "-").stdout
    assert content == path.read_bytes()
    with zipfile.ZipFile(path) as archive:
        member = archive.read(max(archive.infolist(), key=lambda member: member.file_size))
    assert content.count(zlib.crc32(member).to_bytes(4, "little")) == 2  # local and central
    loaded = (np.load if name == "a.npz" else torch.load)(io.BytesIO(content))
    assert loaded["w"].tolist() == TENSOR.bfloat16().tolist()


def test_a_pickle_is_never_executed(tmp_path):
    class MakesFolder:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "executed"),)

    torch.save({"w": TENSOR, "other": MakesFolder()}, tmp_path / "x.pt")
    check_round_trip(tmp_path / "x.pt")
    assert list(gradwire.load(tmp_path / "x.pt.gw")) == ["w"]
    assert not (tmp_path / "executed").exists()


def test_what_cannot_be_parsed_comes_back_too(tmp_path):
    torch.save(TENSOR, tmp_path / "cut.pt")
    os.truncate(tmp_path / "cut.pt", 5000)
    np.savez_compressed(tmp_path / "repetitive.npz", w=np.tile(MATRIX[0], 99))
    np.savez_compressed(damaged := tmp_path / "damaged.npz", w=MATRIX)
    damaged.write_bytes(damaged.read_bytes()[:9000] + bytes(999) + damaged.read_bytes()[9999:])
    with zipfile.ZipFile(tmp_path / "level1.npz", "w") as archive:
        archive.writestr("w.npy", npy(MATRIX), zipfile.ZIP_DEFLATED, compresslevel=1)
    np.save(tmp_path / "objects.npy", np.array([None, 1]))
    np.save(tmp_path / "records.npy", np.zeros(3, "f4,i2"))
    (tmp_path / "version9.npy").write_bytes(b"\x93NUMPY\x09\x00" + bytes(90))
    (tmp_path / "unknown.npy").write_bytes(npy(MATRIX).replace(b"'<f4', ", b"'<f4x',"))
    with zipfile.ZipFile(tmp_path / "broken.pt", "w") as archive:
        archive.writestr("x/data.pkl", b"\x80\x02(((")
    for path in list(tmp_path.iterdir()):
        check_round_trip(path, warns="taken as plain bytes")
        assert [t["name"] for t in info(Path(f"{path}.gw"))["tensors"]] == ["#bytes0"]


@pytest.mark.parametrize("level", [0, 1])
def test_a_deflated_file_with_repeats_does_not_grow_at_a_low_level(tmp_path, level):
    np.savez_compressed(path := tmp_path / "x.npz", w=np.tile(MATRIX[0], 999))
    check_round_trip(path, "--level", str(level), warns="taken as plain bytes")
    assert Path(f"{path}.gw").stat().st_size < path.stat().st_size + 200  # This covers the headers.


def test_text_goes_through_zstd_in_blocks(tmp_path):
    (tmp_path / "log").write_bytes(b"loss 0.25\n" * 500_000)
    assert fraction(tmp_path / "log") < 0.001
    assert [t["pipeline"] for t in info(tmp_path / "log.gw")["tensors"]] == ["zstd"] * 2


def test_null_metadata_is_valid(tmp_path):
    entries = {"__metadata__": None, "w": entry("F32", [1], 0, 4)}
    (tmp_path / "x.safetensors").write_bytes(safetensors(entries, bytes(4)))
    check_round_trip(tmp_path / "x.safetensors")


def test_an_extracted_tensor_loads_in_the_format_that_its_name_says(tmp_path):
    x = np.arange(4).astype(ml_dtypes.float8_e5m2)
    gradwire.save({"w": x}, tmp_path / "x.gw")
    for name in ("w.NPY", "w.safetensors"):
        run("decompress", tmp_path / "x.gw", "--tensor", "w", "-o", tmp_path / name)
    assert np.load(tmp_path / "w.NPY").tobytes() == x.tobytes()
    assert info(tmp_path / "w.safetensors")["tensors"][0]["dtype"] == "f8_e5m2"


def test_stored_deltas_of_every_container_still_find_their_references(tmp_path):
    """Deltas refer to tensors by the names that the parsers of their release gave them."""
    samples = ROOT / "fuzz" / "corpus" / "source_file"
    deltas = sorted((ROOT / "tests" / "data" / "container-deltas").iterdir())
    assert len(deltas) == 8
    for delta in deltas:
        assert info(delta)["changed_share"] == 0
        restored = run("apply", samples / delta.stem, delta, "-o", "-").stdout
        assert restored == (samples / delta.stem).read_bytes()
        assert run("apply", "-", delta, "-c", stdin=restored).stdout == restored


def test_a_file_of_an_unknown_format_is_told_about_dtype_and_gains_from_it(tmp_path):
    (folder := tmp_path / "folder").mkdir()
    (path := folder / "model.gguf").write_bytes(b"GGUF\3".ljust(64, b"\0") + bf16_bytes(50_000))
    assert b"--dtype" not in run("compress", folder, "-o", tmp_path / "packed").stdout
    assert b"--dtype" in run("compress", path, "-o", plain := tmp_path / "plain.gw").stdout
    assert check_round_trip(path, "--dtype=bf16") < 0.9 * plain.stat().st_size
