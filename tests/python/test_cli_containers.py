"""Every tensor of a PyTorch or NumPy file keeps its name and values, or a message says why not."""

import collections
import io
import itertools
import pickle
import zipfile
from pathlib import Path
from unittest import mock

import gradwire
import ml_dtypes
import numpy as np
import pytest
from cli_testing import ROOT, check_round_trip, info, npy, run
from reference.decoder import decode_archive
from reference.layout import rebuild_files

torch = pytest.importorskip("torch")

ARRAYS = {f"w{k}": np.random.default_rng(k).standard_normal((30, 40), "f4") for k in range(4)}
LFS_POINTER = f"version https://git-lfs.github.com/spec/v1\noid sha256:{'0' * 64}\nsize 1000\n"


@pytest.fixture(autouse=True)
def in_scratch_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def views(seed):
    torch.manual_seed(seed)
    tied, fused, flat = torch.randn(100, 32), torch.randn(70, 90), torch.randn(500)
    state = {
        "embedding": tied,
        "head": tied,
        "detached": tied.detach(),
        "tied_transposed": tied.T,
        "first_rows": tied[:10],
        "conv": torch.randn(70, 8, 3, 3).bfloat16().to(memory_format=torch.channels_last),
        "transposed": torch.randn(130, 70).double().T,
        "left": fused[:, :30],
        "right": fused[:, 30:],
        "stepped": torch.randint(99, (9, 200), dtype=torch.uint8)[1::2, ::3],
        "middle": flat[100:300].view(10, 20),
        "expanded": torch.randn(1, 7).expand(5, 7),
        "empty": torch.zeros(0, 3),
        "scalar": flat[7],
    }
    for axes in itertools.permutations(range(3)):
        state[f"permuted{axes}"] = torch.randn(2, 67, 5).permute(axes)
    return state


def assert_same(found, expected):
    assert sorted(found) == sorted(expected)
    for name, tensor in expected.items():
        assert found[name].dtype == tensor.dtype, name
        assert torch.equal(found[name], tensor), name


def rezip(source, target, change=lambda name, data: data, **options):
    with zipfile.ZipFile(source) as old, zipfile.ZipFile(target, "w", **options) as new:
        for name in old.namelist():
            if (data := change(name, old.read(name))) is not None:
                new.writestr(name, data)


@pytest.mark.slow
@pytest.mark.parametrize("is_zip", [True, False])
def test_views_keep_their_names_and_values(is_zip):
    state, path = views(0), Path("m.pt")
    torch.save(state, path, _use_new_zipfile_serialization=is_zip)
    check_round_trip(path)
    assert_same(gradwire.load("m.pt.gw", framework="torch"), state)
    with gradwire.open("m.pt.gw", framework="torch") as opened:
        assert_same({name: opened[name][...] for name in opened}, state)
        assert torch.equal(opened["conv"][3:5], state["conv"][3:5])
    for file in (path, Path("m.pt.gw")):
        assert info(file)["original_bytes"] == path.stat().st_size
    _, layout, entries = decode_archive(Path("m.pt.gw").read_bytes())
    assert rebuild_files(layout, entries)[b""][0] == path.read_bytes()


def test_a_stored_archive_of_views_is_restored():
    archive = ROOT / "tests/data/views.pt.gw"
    original = (ROOT / "fuzz/corpus/source_file/views.pt").read_bytes()
    assert run("decompress", archive, "-c").stdout == original
    _, layout, entries = decode_archive(archive.read_bytes())
    assert rebuild_files(layout, entries)[b""][0] == original


def test_tied_and_reordered_tensors_are_stored_once():
    weight = torch.randn(64, 32, 3, 3)
    torch.save({"w": weight}, "one.pt")
    shared = {"w": weight.to(memory_format=torch.channels_last)}
    torch.save({"model": shared, "ema": shared, "again": shared["w"].detach()}, "three.pt")
    # Two more names in the pickle and in the directory.
    assert check_round_trip(Path("three.pt")) < check_round_trip(Path("one.pt")) + 200
    expected = dict.fromkeys(["model.w", "ema.w", "again"], weight)
    assert_same(gradwire.load("three.pt.gw", framework="torch"), expected)


@pytest.mark.parametrize("source", ["m/model.pt", "m"])
def test_subscribers_get_every_view_also_when_ties_change(source):
    Path("m").mkdir()
    subscriber = gradwire.WeightSubscriber("store")
    state = views(0)
    held = {name: torch.zeros(x.shape, dtype=x.dtype) for name, x in state.items()}
    for is_tied in (True, True, False, True):
        state["embedding"][0] += 1
        state["conv"][0] += 1
        state["head"] = state["embedding"] if is_tied else state["embedding"] * 2
        torch.save(state, "m/model.pt")
        run("delta", "--chain", "store", source)
        subscriber.update(held, strict=True)
        assert_same(held, state)
    run("verify", "store")
    run("checkout", "store", "-o", "back/" if source == "m" else "model.pt")
    restored = Path("back/model.pt" if source == "m" else "model.pt")
    assert restored.read_bytes() == Path("m/model.pt").read_bytes()


def test_a_lossy_file_of_views_loads_like_the_file_that_it_restores():
    state = {name: views(0)[name] for name in ("conv", "left", "right")}
    torch.save(state | {"tied": state["conv"]}, "m.pt")
    run("compress", "m.pt", "--method", "qsgd")
    run("decompress", "-q", "m.pt.gw", "-o", "back.pt")
    assert_same(gradwire.load("m.pt.gw", framework="torch"), torch.load("back.pt"))
    assert not torch.equal(torch.load("back.pt")["conv"], state["conv"])


@pytest.mark.slow
@pytest.mark.parametrize("limit", [100, 9000])  # sizes and offsets; only the later offsets
@pytest.mark.parametrize("name", ["stored.npz", "deflated.npz", "m.pt"])
def test_members_with_zip64_fields_are_found(name, limit):
    torch.save({key: torch.from_numpy(x) for key, x in ARRAYS.items()}, "plain.pt")
    with mock.patch("zipfile.ZIP64_LIMIT", limit):
        np.savez("stored.npz", **ARRAYS)
        np.savez_compressed("deflated.npz", **ARRAYS)
        rezip("plain.pt", "m.pt")
    assert b"PK\6\6" in Path(name).read_bytes()
    check_round_trip(Path(name))
    np.testing.assert_equal(gradwire.load(f"{name}.gw"), ARRAYS)
    if name != "deflated.npz":
        run("compress", "-f", name, "--method", "cast")
        with zipfile.ZipFile(io.BytesIO(run("-dcq", f"{name}.gw").stdout)) as restored:
            assert restored.testzip() is None


def write_unreadable(case):
    """Write a file with a part that cannot be listed; return it and words of the warning."""
    torch.save({"a": torch.ones(9), "b": torch.zeros(9)}, "whole.pt")
    path = Path("m.pt")
    if case == "cut":
        path.write_bytes(Path("whole.pt").read_bytes()[:-30])
        return path, "incomplete or damaged"
    if case == "lost storage":
        rezip("whole.pt", path, lambda name, data: None if name.endswith("data/1") else data)
        return path, "the storage of 'b' is missing"
    if case == "short storage":
        rezip("whole.pt", path, lambda name, data: data[:8] if name.endswith("data/1") else data)
        return path, "'b' exceeds its storage"
    if case == "pointer":
        path.write_text(LFS_POINTER)
        return path, "Git LFS pointer"
    if case in ("damaged array", "bzip2"):
        with zipfile.ZipFile(path := Path("m.npz"), "w") as archive:
            archive.writestr("a.npy", npy(np.ones(9)))
            if case == "bzip2":
                archive.writestr("b.npy", npy(np.ones(9)), zipfile.ZIP_BZIP2)
            else:
                archive.writestr("b.npy", npy(np.ones(9))[:-1])
        return path, "zip member 'b.npy'"
    odd = {
        "unknown dtype": torch.zeros(4, dtype=torch.uint8).view(torch.bits8),
        "enormous view": torch.ones(1).expand(2**20, 2**20),
        "conjugate": (torch.ones(3) * 1j).conj(),
        "many dimensions": torch.ones([1] * 40),
    }
    torch.save({"a": torch.ones(9), "b": odd[case]}, path)
    return path, "tensor 'b'"


DAMAGED = ["cut", "lost storage", "short storage", "pointer", "damaged array"]
SOUND = ["bzip2", "unknown dtype", "enormous view", "conjugate", "many dimensions"]


@pytest.mark.slow
@pytest.mark.parametrize("case", DAMAGED + SOUND)
def test_a_tensor_that_cannot_be_read_is_named_and_never_published(case):
    path, words = write_unreadable(case)
    check_round_trip(path, warns=words)
    run("info", path, warns=words)
    run("delta", "--chain", "store", path, code=3 if case in DAMAGED else 4, warns=words)
    assert not Path("store").exists()
    if case in DAMAGED:
        run("compress", "-f", "--rm", path, code=3, warns="without --rm")
        assert path.exists()


def test_arrays_of_objects_are_named_and_the_rest_is_published():
    np.savez("m.npz", **ARRAYS, notes=np.array([None]))
    run("delta", "--chain", "store", "m.npz", warns="'notes.npy'")
    np.testing.assert_equal(gradwire.WeightSubscriber("store").checkout(), ARRAYS)


def test_exponentially_many_names_are_cut_short_with_a_warning():
    nest = torch.ones(1)
    for _ in range(60):
        nest = [nest, nest]
    torch.save(nest, "m.pt", pickle_protocol=pickle.HIGHEST_PROTOCOL)
    check_round_trip(Path("m.pt"), warns="too many names")


@pytest.mark.parametrize(
    ("command", "name"), [("compress", "m.safetensors"), ("info", "m.npy"), ("decompress", "m.gw")]
)
def test_a_git_lfs_pointer_is_named(command, name):
    Path(name).write_text(LFS_POINTER)
    run(command, name, code=3, warns="git lfs pull")


def test_several_arrays_in_one_npy_file_are_all_listed():
    Path("m.npy").write_bytes(b"".join(map(npy, ARRAYS.values())))
    check_round_trip(Path("m.npy"))
    names = ["data", "data.1", "data.2", "data.3"]
    np.testing.assert_equal(
        gradwire.load("m.npy.gw"), dict(zip(names, ARRAYS.values(), strict=True))
    )


@pytest.mark.filterwarnings("ignore:.*Python 2")
@pytest.mark.parametrize(
    "header",
    [
        "{'descr': '<f4', 'fortran_order': False, 'shape': (30L, 40L), }",
        "{u'descr': u'<f4', u'fortran_order': False, u'shape': (30, 40)}",
        '{"shape":(30,40),\t"fortran_order":False,\r\n"descr":"f4"}',
    ],
)
@pytest.mark.parametrize("tail", [b"", bytes(7)])
def test_an_npy_file_that_numpy_reads_is_accepted(header, tail):
    start = b"\x93NUMPY\1\0" + (len(header) + 1).to_bytes(2, "little") + header.encode() + b"\n"
    Path("m.npy").write_bytes(start + ARRAYS["w0"].tobytes() + tail)
    check_round_trip(Path("m.npy"), warns="the 7 bytes after" if tail else "")
    np.testing.assert_equal(gradwire.load("m.npy.gw"), {"data": np.load("m.npy")})


class AsPython2Pickles(collections.OrderedDict):
    def __reduce__(self):
        return collections.OrderedDict, ([list(item) for item in self.items()],)


def by_path(state, prefix=""):
    if isinstance(state, torch.Tensor):
        return {prefix[:-1]: state}
    return {n: x for key in state for n, x in by_path(state[key], f"{prefix}{key}.").items()}


@pytest.mark.parametrize("is_zip", [True, False])
def test_names_are_the_keys_that_torch_load_gives(is_zip):
    keys = [-1, -129, -(2**40), 7, 0.5, 2.0, 1e-7, True, None, (3, "q"), (4,), "text"]
    state = {
        "old": AsPython2Pickles((f"lin{k}.weight", torch.randn(3)) for k in range(3)),
        "keys": {key: torch.randn(2) for key in keys},
        "many": {k: torch.randn(1) for k in range(100)},
    }
    torch.save(state, "m.pt", _use_new_zipfile_serialization=is_zip)
    check_round_trip(Path("m.pt"))
    expected = by_path(torch.load("m.pt", weights_only=is_zip))
    assert_same(gradwire.load("m.pt.gw", framework="torch"), expected)


@pytest.mark.parametrize(
    ("state", "words"),
    [
        ({"a.b": torch.ones(3), "a": {"b": torch.zeros(3)}}, "several tensors have the name 'a.b'"),
        ({"w": torch.ones(3), "mean": np.ones(3)}, "'mean' is a pickled NumPy array"),
    ],
)
def test_what_is_renamed_or_not_listed_is_reported(state, words):
    torch.save(state, "m.pt")
    check_round_trip(Path("m.pt"), warns=words)
    run("delta", "--chain", "store", "m.pt", warns=words)


def test_a_checkpoint_taken_as_raw_bytes_does_not_grow_and_comes_back_under_any_name():
    torch.save({"windows": torch.randn(8192).unfold(0, 64, 1)}, path := Path("m.pt"))
    run("compress", path, "--dtype", "u8", "-o", "raw.gw")
    assert Path("raw.gw").stat().st_size < path.stat().st_size
    run("decompress", "raw.gw", "-o", "back.pt")
    assert Path("back.pt").read_bytes() == path.read_bytes()
    run("decompress", "raw.gw", "-o", "back.npz", code=1, warns="cannot convert")


@pytest.mark.slow
def test_a_long_list_of_numbers_hides_no_tensor():
    weight = torch.randn(8, 8)
    torch.save({"order": [7] * 2_200_000, "losses": [0.5] * 1000, "weight": weight}, "m.pt")
    run("delta", "--chain", "store", "m.pt")
    assert_same(gradwire.WeightSubscriber("store").checkout(framework="torch"), {"weight": weight})


@pytest.mark.parametrize("level", [6, 1])  # only zlib's default can be deflated again
def test_deflated_files_are_published_with_their_tensors(level):
    arrays = ARRAYS | {"ids": np.arange(10_000)}
    np.savez("plain.npz", **arrays)
    torch.save(views(0), "plain.pt")
    for name in ("m.npz", "m.pt"):
        rezip(f"plain{name[1:]}", name, compression=zipfile.ZIP_DEFLATED, compresslevel=level)
        grows = level == 1 or name == "m.pt"
        run("delta", "--chain", "store", name, warns="larger than the input" if grows else "")
        assert run("checkout", "store", "-c").stdout == Path(name).read_bytes()
    subscriber = gradwire.WeightSubscriber("store")
    np.testing.assert_equal(subscriber.checkout(0), arrays)
    assert_same(subscriber.checkout(1, framework="torch"), torch.load("m.pt"))


def test_a_damaged_deflated_array_is_not_published():
    np.savez("plain.npz", **ARRAYS)
    rezip("plain.npz", "m.npz", compression=zipfile.ZIP_DEFLATED, compresslevel=0)
    content = bytearray(Path("m.npz").read_bytes())
    content[1000] ^= 1
    Path("m.npz").write_bytes(content)
    run("delta", "--chain", "store", "m.npz", code=3, warns="'w0' is damaged")


@pytest.mark.slow
@pytest.mark.parametrize("names", ["qkv", "qv", "k"])
@pytest.mark.parametrize("is_transposed", [False, True])
def test_slices_of_a_fused_matrix_are_stored_once(names, is_transposed):
    parts = dict(zip("qkv", torch.randn(2, 64, 192).chunk(3, dim=2), strict=True))
    state = {name: parts[name].mT if is_transposed else parts[name] for name in names}
    torch.save(state, path := Path("m.pt"))
    # Normally distributed float32 values take 0.83 of their size.
    assert check_round_trip(path) < 0.87 * path.stat().st_size
    assert_same(gradwire.load("m.pt.gw", framework="torch"), state)
    _, layout, entries = decode_archive(Path("m.pt.gw").read_bytes())
    assert rebuild_files(layout, entries)[b""][0] == path.read_bytes()


def test_a_stored_archive_of_interleaved_views_is_restored():
    original = (ROOT / "fuzz/corpus/source_file/columns.pt").read_bytes()
    assert run("decompress", ROOT / "tests/data/columns.pt.gw", "-c").stdout == original


def test_the_type_of_a_one_byte_npy_file_is_assumed_aloud_or_chosen():
    array = np.tile([0.5, 1, 2, 3], 64).astype(ml_dtypes.float8_e4m3fnuz)
    np.save("m.npy", array)
    check_round_trip(Path("m.npy"), warns="f8_e4m3 is assumed")
    check_round_trip(Path("m.npy"), "--dtype", "f8_e4m3fnuz")
    assert gradwire.load("m.npy.gw")["data"].tolist() == array.tolist()
    run("delta", "m.npy", "m.npy", "--dtype", "f8_e4m3fnuz", "-o", "d.gw")
    assert run("apply", "m.npy", "d.gw", "-c").stdout == Path("m.npy").read_bytes()
