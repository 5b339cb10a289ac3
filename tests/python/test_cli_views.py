"""Views that overlap or repeat elements are stored once, and every reader rebuilds them."""

import struct
import zipfile
from pathlib import Path

import gradwire
import numpy as np
import pytest
import torch
from cli_testing import ROOT, check_round_trip, info, run
from reference import builder
from reference.decoder import decode_archive
from reference.layout import rebuild_files
from reference.wire import FormatError


@pytest.fixture(autouse=True)
def in_scratch_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def states():
    torch.manual_seed(0)
    flat, matrix = torch.randn(4096), torch.randn(96, 128)
    expanded = flat.expand(64, 4096)
    return {
        "expanded": {"a": expanded, "tied": expanded, "other": torch.randn(9), "none": flat[:0]},
        "unfolded": {"a": flat[5:].unfold(0, 64, 1)},
        "windows": {f"w{k}": flat[100 * k : 100 * k + 1000] for k in range(30)},
        "transposed": {"a": matrix, "tied": matrix, "b": matrix.T, "scalar": matrix[3, 4]},
        "transposed first": {"b": matrix.T, "a": matrix, "tied": matrix.T},
        "stepped": {"even": matrix[:, ::2], "odd": matrix[:, 1::2]},
        "fused": {"q": matrix[:, :64], "k": matrix[:, 64:], "middle": matrix[:, 8:120]},
        "float8": {"a": flat.to(torch.float8_e5m2).expand(9, 4096)},
        "uint16": {"a": flat.view(torch.uint16).clone().expand(9, 8192)},
        "two storages": {"a": flat.expand(9, 4096), "b": matrix.bfloat16().expand(3, 96, 128)},
    }


def described(tensors):
    return {
        name: (x.dtype, x.shape, x.contiguous().reshape(-1).view(torch.uint8).numpy().tobytes())
        for name, x in tensors.items()
    }


@pytest.mark.slow
@pytest.mark.parametrize("is_zip", [True, False])
@pytest.mark.parametrize("case", states())
def test_views_do_not_grow_the_file_and_keep_their_values(case, is_zip):
    state, path = states()[case], Path("m.pt")
    torch.save(state, path, _use_new_zipfile_serialization=is_zip)
    assert check_round_trip(path) < 1.1 * path.stat().st_size
    for threads in (1, 2):
        found = gradwire.load("m.pt.gw", framework="torch", threads=threads)
        assert described(found) == described(state)
    with gradwire.open("m.pt.gw", framework="torch") as opened:
        assert described({name: opened[name][...] for name in opened}) == described(state)
        rows = {name: x[3:7] for name, x in state.items() if x.ndim and len(x)}
        assert described({name: opened[name][3:7] for name in rows}) == described(rows)


def test_views_are_read_by_the_command_and_in_place():
    torch.save(state := states()["expanded"], path := Path("m.pt"))
    run("compress", path)
    assert info("m.pt.gw")["original_bytes"] == path.stat().st_size
    part = run("decompress", "m.pt.gw", "--tensor", "a", "--range", "4000:9000", "-c").stdout
    assert part == state["a"].reshape(-1)[4000:9000].numpy().tobytes()
    found = gradwire.load("m.pt.gw", framework="torch")
    assert found["a"] is found["tied"]
    held = {name: torch.zeros(x.shape) for name, x in state.items()}
    gradwire.apply_batch(Path("m.pt.gw").read_bytes(), held)
    assert described(held) == described(state)
    with pytest.raises(gradwire.LimitError), gradwire.open("m.pt.gw", max_output=10**5) as opened:
        opened["a"].read()


def test_views_of_a_deflated_file_are_stored_once():
    torch.save(state := states()["two storages"], "m.pt")
    with (
        zipfile.ZipFile("m.pt") as old,
        zipfile.ZipFile(path := Path("z.pt"), "w", zipfile.ZIP_DEFLATED) as new,
    ):
        for name in old.namelist():
            new.writestr(name, old.read(name))
    assert check_round_trip(path) < path.stat().st_size
    assert described(gradwire.load("z.pt.gw", framework="torch")) == described(state)


@pytest.mark.parametrize("options", ["--method qsgd", "--max-error 0.1", "--budget 60%"])
def test_a_lossy_method_changes_only_the_other_tensors(options):
    state = states()["windows"] | states()["unfolded"] | {"weight": torch.randn(128, 128)}
    torch.save(state, "m.pt")
    run("compress", "m.pt", *options.split())
    assert Path("m.pt.gw").stat().st_size < Path("m.pt").stat().st_size
    run("decompress", "-q", "m.pt.gw", "-o", "back.pt")
    found = gradwire.load("m.pt.gw", framework="torch")
    assert described(found) == described(torch.load("back.pt"))
    assert [name for name in state if not torch.equal(found[name], state[name])] == ["weight"]


def test_a_stored_archive_is_read_alike_by_both_decoders():
    frame = (ROOT / "tests/data/repeated_views.pt.gw").read_bytes()
    matrix = np.arange(600, dtype=np.float32).reshape(20, 30)
    expected = {"matrix": matrix, "columns": matrix.T[3:], "rows": np.tile(matrix[2], (50, 1))}
    np.testing.assert_equal(gradwire.decompress_batch(frame), expected)
    _, layout, entries = decode_archive(frame)
    assert {name: (shape, data) for name, _, shape, data in entries[:3]} == {
        name: (x.shape, x.tobytes()) for name, x in expected.items()
    }
    Path("m.pt").write_bytes(rebuild_files(layout, entries)[b""][0])
    np.testing.assert_equal({name: x.numpy() for name, x in torch.load("m.pt").items()}, expected)


def archive_with_view(fields, name=b"v", dtype=np.uint64):
    """Has the tensor "t" with the values 0 to 9, and one view."""
    bodies = []
    for array in (np.arange(10, dtype=np.int32), np.array(fields, dtype)):
        frame = gradwire.compress_batch({"x": array}, checksum=False)
        start, size = gradwire._core.ArchiveReader(np.frombuffer(frame, np.uint8), 0, 1).body(0)
        bodies.append(frame[start : start + size])
    source = struct.pack("3B", 5, 0, 1) + builder.byte_integers(b"\0") + b"\1"
    return builder.archive([(b"t", bodies[0]), (b"gradwire:view:" + name, bodies[1])], source)


def test_a_view_may_reach_the_last_element_of_its_base():
    found = gradwire.decompress_batch(archive_with_view([0, 3, 2, 3, 0, 3]))
    assert found["v"].tolist() == [[3, 6, 9]] * 2
    with pytest.raises(gradwire.LimitError):
        gradwire.decompress_batch(archive_with_view([0, 0, 2**50, 0]))


@pytest.mark.parametrize(
    "arguments",
    [
        ([0, 4, 2, 3, 0, 3],),
        ([0, 10],),
        ([0, 0, 3, 2**63],),
        ([0, 0, 2**32, 2**32, 0, 0],),
        ([0, 0, 0, 1],),
        ([1, 0],),
        ([2, 0],),
        ([0, 0, 1],),
        ([],),
        ([0, 0] + [1] * 66,),
        ([0, 0], b"t"),
        ([0, 0], b"v", np.uint32),
    ],
)
def test_an_invalid_view_is_refused_by_both_decoders(arguments):
    frame = archive_with_view(*arguments)
    with pytest.raises(gradwire.CorruptError, match="view"):
        gradwire.decompress_batch(frame)
    with pytest.raises(FormatError, match="view"):
        decode_archive(frame)
