"""Folders come back whole, and commands change nothing but their outputs."""

import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import gradwire
import numpy as np
import pytest
from cli_testing import TOOL, model, npy, restore_folder, run, snapshot
from killing import run_with_failures
from reference.decoder import decode_archive
from reference.layout import rebuild_files
from weight_versions import VERSIONS, assert_same, blank

INDEX = "model.safetensors.index.json"
APPLE_DOUBLE = b"\0\5\26\7\0\2\0\0Mac OS X" + bytes(64)
VOCABULARY = np.random.default_rng(0).bytes(20_000).hex().encode()


@pytest.fixture(autouse=True)
def in_scratch_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(folder, files):
    for name, content in files.items():
        Path(folder, name).parent.mkdir(parents=True, exist_ok=True)
        Path(folder, name).write_bytes(content)
    return Path(folder)


def files_in(folder):
    return {name: x for name, x in snapshot(Path(folder)).items() if x[0] is not None}


def checkpoint(name, version):
    state = dict(VERSIONS[version])
    files = {
        "a.safetensors": model({"embed": state.pop("embed")}),
        "B.SAFETENSORS": model(state),
        INDEX: json.dumps(
            {"weight_map": {"embed": "a.safetensors", "bias": "B.SAFETENSORS"}}
        ).encode(),
        "config.json": b'{"step": %d}' % version,
        "tokenizer.json": VOCABULARY,
        ".hidden/empty file": b"",
        "._a.safetensors": b"\0\5\26\7 extended attributes",
        "extra/no-extension": npy(state["bias"]),
        "extra/moments.npy": npy(state["bias"].astype(">f4")),
        "extra/earlier.gw": gradwire.compress(state["bias"]),
        f"only-in-{version}-ü.txt": b"text",
    }
    folder = write(name, files)
    (folder / "empty/too").mkdir(parents=True)
    for i, path in enumerate([*sorted(folder.rglob("*")), folder]):
        path.chmod(0o750 if path.is_dir() else (0o600, 0o755, 0o444)[i % 3])
        os.utime(path, ns=(0, 1_600_000_000_123_456_789 + (i + version) * 10**9))
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("way", ["compress", "delta", "chain"])
@pytest.mark.parametrize("linked", [False, True])
def test_a_folder_comes_back_with_every_file_mode_and_time(way, linked):
    old, new = checkpoint("in/old", 0), checkpoint("in/new", 1)
    if linked:
        for i, path in enumerate(list(new.iterdir())):
            path.rename(f"in/blob{i}")
            path.symlink_to(f"../blob{i}")
    if way == "chain":  # Some files are private, and so the version and its checkout are.
        new.chmod(0o700)
    before = snapshot(Path("in"))
    assert snapshot(restore_folder(way, old, new, Path("out"))) == snapshot(new)
    assert snapshot(Path("in")) == before
    assert sorted(os.listdir()) == ["in", "out"]


def test_subscribers_of_a_folder_get_the_weights_and_unchanged_files_cost_little():
    subscriber, held = gradwire.WeightSubscriber("store"), blank(VERSIONS[0])
    for version in range(3):
        run("delta", "--chain", "store", checkpoint(str(version), version))
        subscriber.update(held, strict=True)
        assert_same(held, VERSIONS[version])
    assert subscriber.verify() == []
    # The vocabulary's entropy is half its size.
    assert os.path.getsize("store/00000002.delta.gw") < len(VOCABULARY) / 4
    run("checkout", "store", 1, "-o", "back/")
    os.chmod("1", 0o700)  # Some files are private, and so the version and its checkout are.
    assert snapshot(Path("back")) == snapshot(Path("1"))
    run("checkout", "store", 2, "-o", "back/", code=2)
    assert files_in("back") == files_in("1")


def test_the_reference_decoder_rebuilds_a_folder():
    folder = write("f", {"a/x.npy": npy(np.arange(9, dtype=">f4")), "notes": b"text " * 99})
    os.utime("f/notes", (0, -5))
    run("delta", "--chain", "store", folder)
    _, layout, entries = decode_archive(Path("store/00000000.anchor.gw").read_bytes())
    assert rebuild_files(layout, entries) == {
        name.encode(): (content, mode & 0o777, time)
        for name, (content, mode, time) in snapshot(folder).items()
    }


def test_a_missing_shard_stops_every_command():
    old, new = checkpoint("old", 0), checkpoint("new", 1)
    run("compress", new, "-o", "packed")
    run("delta", old, new, "-o", "deltas")
    for path in ("new/a.safetensors", "packed/a.safetensors.gw", "deltas/a.safetensors.gw"):
        Path(path).unlink()
    for command in (
        "compress new -o out",
        "delta old new -o out",
        "delta --chain out new",
        "decompress packed -o out",
        "apply old deltas -o out",
        "verify packed",
    ):
        assert b"shard 'a.safetensors' is missing" in run(*command.split(), code=3).stderr
        assert not Path("out").exists()


def test_the_loss_of_any_compressed_file_is_noticed():
    old, new = checkpoint("old", 0), checkpoint("new", 1)
    run("compress", new, "-o", "all/packed")
    run("compress", write("more", {"notes": b""}), "-o", "all/packed")
    run("delta", old, new, "-o", "deltas")
    for folder in ("all/packed", "deltas"):
        Path(folder, "extra/moments.npy.gw").unlink()
    for command in ("decompress all/packed -o out", "apply old deltas -o out", "verify all"):
        assert b"'extra/moments.npy.gw' is missing" in run(*command.split(), code=3).stderr
        assert not Path("out").exists()
    listing = Path("all/packed/.gradwire-files")
    edited = listing.read_text("utf-8").replace("extra/moments.npy.gw", "")
    listing.write_text(edited, "utf-8-sig", newline="\r\n")
    run("decompress", "--rm", "all/packed")
    assert set(snapshot(listing.parent)) ^ set(snapshot(new)) == {"notes", "extra/moments.npy"}


def test_compressing_in_place_leaves_other_files_and_linked_folders_alone():
    folder = write("run", {"5/w.npy": npy(np.ones(9)), "train.py": b"text"})
    (folder / "latest").symlink_to("5")
    assert b"leaving 1 other" in run("compress", "--rm", folder).stdout
    assert sorted(os.listdir(folder)) == ["5", "latest", "train.py"]
    assert os.listdir("run/5") == ["w.npy.gw"]
    run("decompress", "--rm", folder)
    assert os.listdir("run/5") == ["w.npy"]


def test_a_config_that_is_in_the_output_folder_already_must_be_the_same():
    run("compress", write("m", {"config.json": b"{}", "w.npy": npy(np.ones(9))}), "-o", "packed")
    for content, code in ((b"{}", 0), (b"[]", 2)):
        back = write(str(code), {"config.json": content})
        run("decompress", "packed", "-o", back, code=code)
        assert sorted(os.listdir(back)) == ["config.json", "w.npy"][: 2 if code == 0 else 1]
        assert (back / "config.json").read_bytes() == content


def test_a_lossy_method_spares_the_optimizer_state_beside_the_weights():
    x = np.random.default_rng(0).standard_normal((40, 40), np.float32)
    np.savez(write("m", {"w.safetensors": model({"w": x})}) / "optimizer.npz", w=x)
    run("compress", "m", "--method", "topk(keep=0.25)")
    assert np.count_nonzero(gradwire.load("m/w.safetensors.gw")["w"]) == 400
    np.testing.assert_array_equal(gradwire.load("m/optimizer.npz.gw")["w"], x)


def test_deflated_arrays_beside_the_weights_stay_exact_even_with_all_tensors():
    x = np.random.default_rng(0).standard_normal((40, 40), np.float32)
    np.savez_compressed(write("m", {"w.safetensors": model({"w": x})}) / "other.npz", w=x)
    run("compress", "m", "--method", "topk", "--all-tensors")
    assert run("-dc", "m/other.npz.gw").stdout == Path("m/other.npz").read_bytes()


def test_a_partly_written_index_is_an_error():
    write("m", {INDEX: b'{"weight_', "a.safetensors": model({})})
    assert b"not valid JSON" in run("compress", "m", code=3).stderr


def test_shard_names_count_without_an_index_and_the_index_of_another_format_does_not():
    write("m", {"model-00001-of-00002.safetensors": model({})})
    assert b"model-00002-of-00002" in run("compress", "m", code=3).stderr
    write("m", {"model-00002-of-00002.safetensors": model({})})
    write("m", {"pytorch_model.bin.index.json": b'{"weight_map": {"w": "part.bin"}}'})
    run("compress", "m")


def test_the_targets_of_links_are_never_modified_or_removed():
    old, new = (model(state) for state in VERSIONS[:2])
    blobs = write("blobs", {"old": old, "new": new, "sub/x": b"x"})
    before = snapshot(blobs)
    link = write("snap", {"a": b"text"}) / "m.safetensors"
    run("compress", "blobs/new", "-o", "snap/m.safetensors.gw")
    run("delta", "blobs/old", "blobs/new", "-o", "d.gw")
    for command in (("apply", "--in-place", link, "d.gw"), ("decompress", "-f", "--rm", "snap")):
        link.symlink_to("../blobs/old")
        run(*command)
        assert link.read_bytes() == new
        link.unlink()
    link.symlink_to("../blobs/old")
    Path("snap/b").symlink_to("a")
    Path("snap/sub").symlink_to("../blobs/sub")
    assert b"linked folder" in run("compress", "--rm", "snap", "-o", "out", code=1).stderr
    assert sorted(os.listdir("snap")) == [".gradwire-move", "sub"]
    assert sorted(path.stem for path in Path("out").glob("*.gw")) == ["a", "b", "m.safetensors"]
    assert (
        b"symbolic link" in run("compress", write("f", {"sub/y": b""}), "-o", "snap", code=2).stderr
    )
    assert snapshot(blobs) == before


@pytest.mark.parametrize("command", ["compress f -o out", "delta --chain out f"])
def test_an_entry_without_content_is_named_and_stops_only_a_model_that_needs_it(command):
    write("f", {"model.safetensors": model({"w": np.ones(3, "f4")})})
    links = {"dangling": "nothing", "loop": ".", "up": "..", "null": os.devnull, "self": "self"}
    for name, target in links.items():
        Path("f", name).symlink_to(target)
    os.mkfifo("f/pipe")
    said = run(*command.split(), warns="it is left out").stderr.decode()
    assert {line.split(": ")[1] for line in said.splitlines()} == {
        f"f/{n}" for n in [*links, "pipe"]
    }
    Path("f/head.safetensors").symlink_to("nothing")
    run(*command.split(), code=2, warns="head.safetensors: is a link that leads nowhere")


@pytest.mark.parametrize("way", ["compress", "delta", "chain"])
def test_records_of_the_hub_cache_and_of_macos_are_no_weights(way):
    records = {f".no_exist/main/{name}": b"" for name in ("model.safetensors", INDEX)}
    records |= {f"._{name}": APPLE_DOUBLE for name in ("model-00001-of-00002.safetensors", INDEX)}
    old, new = (write(str(k), {"m.safetensors": model(VERSIONS[k]), **records}) for k in (0, 1))
    assert snapshot(restore_folder(way, old, new, Path("out"))) == snapshot(new)
    if way != "chain":
        write(f"out/{way}-packed", {"._m.safetensors.gw": APPLE_DOUBLE})
        run("verify", f"out/{way}-packed")


@pytest.fixture
def in_public_folder(monkeypatch):
    """Other users cannot enter pytest's own folders."""
    with tempfile.TemporaryDirectory() as folder:
        os.chmod(folder, 0o777)
        monkeypatch.chdir(folder)
        yield


@pytest.mark.slow
@pytest.mark.usefixtures("in_public_folder")
def test_a_read_only_output_folder_is_updated_and_stays_read_only():
    write("m", {"sub/w.npy": npy(np.ones(9)), "notes": b"text"})
    shutil.copy(TOOL, "tool")
    user = 65534 if os.getuid() == 0 else None  # root ignores permissions
    for text in (b"first", b"second"):
        Path("m/notes").write_bytes(text)
        for folder in ("m", "m/sub"):
            Path(folder).chmod(0o555)
        for command in (
            "delta --chain store m",
            "checkout -f store -o live/",
            "compress -f m -o p",
        ):
            subprocess.run(["./tool", *command.split()], user=user, check=True)
    assert Path("live/notes").read_bytes() == b"second"
    assert {Path(folder).stat().st_mode & 0o777 for folder in ("live", "live/sub", "p")} == {0o555}


def test_a_mount_without_rename_takes_files_but_no_store():
    folder = write("m", {"w.npy": npy(np.ones(9)), "notes": b"text"})
    commands = [
        "compress m -o p",
        "compress -f m -o p",
        "decompress p -o back",
        "delta --chain s m",
    ]
    done = [run_with_failures([TOOL, *c.split()], {"FAILURE": "no rename"}) for c in commands]
    assert [result.returncode for result in done] == [0, 0, 0, 2]
    assert files_in("back") == files_in(folder)


def test_outputs_inside_the_input_are_not_compressed_again():
    write("f", {"a.pt": b"text"})
    for _ in range(2):
        run("compress", "f", "-f", "-o", "f/packed")
    for _ in range(2):
        run("compress", "f", "-f")
    assert sorted(snapshot(Path("f"))) == [".", "a.pt", "a.pt.gw", "packed", "packed/a.pt.gw"]


def test_arguments_that_cannot_be_honoured_are_refused_and_change_nothing():
    write(".", {"x.npy": npy(np.arange(5.0)), "y.npy": npy(np.ones(5)), "notes": b"text"})
    run("compress", "x.npy", "--dtype", "f64", "--shape", 5)  # redundant, but true
    before = snapshot(Path())
    for command, word in {
        f"compress x.npy --rm -o {os.devnull}": "--rm",
        f"decompress x.npy.gw --rm -o {os.devnull}": "--rm",
        "compress y.npy --dtype f16": "--dtype",
        "compress . --dtype f16": "--dtype",
        "info x.npy.gw --dtype f16": "--dtype",
        "compress notes --method topk": "no tensors",
        "decompress x.npy.gw -o x.safetensors": "cannot convert",
        "decompress x.npy.gw --tensor data -o out/": "-o",
        "delta x.npy y.npy -f -o x.npy": "its own input",
        "delta - - -o d.gw": "stdin",
        "delta --chain store x.npy --rewind": "--version",
    }.items():
        assert word.encode() in run(*command.split(), code=1).stderr, command
        assert snapshot(Path()) == before, command
