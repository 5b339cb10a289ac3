"""A store and its checkouts show no source to more users unasked, and lose no readers."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import stat
import struct
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import fsspec
import gradwire
import pytest
from cli_testing import model, run
from fsspec.implementations.dirfs import DirFileSystem
from weight_versions import VERSIONS, publish_all, tiny

USER, TEAM = 1001, 2001


@pytest.fixture
def tmp_path() -> Iterator[Path]:
    """That of pytest lies in a private folder, which makes every store private."""
    with tempfile.TemporaryDirectory(dir="/tmp") as path:
        yield Path(path)


@pytest.fixture(autouse=True)
def public_sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    umask = os.umask(0o022)
    monkeypatch.chdir(tmp_path)
    tmp_path.chmod(0o755)
    for name, state in zip(("old", "new"), VERSIONS, strict=False):
        Path(name).mkdir()
        Path(name, "model.safetensors").write_bytes(model(state))
        Path(name, "notes.txt").write_text(name)
    yield
    os.umask(umask)


def close(path: str) -> None:
    os.chmod(path, os.stat(path).st_mode & 0o700)


def open_all(*tops: str) -> None:
    subprocess.run(["chmod", "-R", "go+rX", *tops], check=True)


def snapshot(top: str) -> dict[Path, tuple[int, object]]:
    paths = (Path(top), *Path(top).rglob("*"))
    return {x: (x.stat().st_mode, x.is_dir() or x.read_bytes()) for x in paths}


def open_files(top: str) -> set[str]:
    """The files at or below a path that a group or others can reach and read."""
    files = [path for path in (Path(top), *Path(top).rglob("*")) if path.is_file()]
    assert files
    return {
        path.name
        for path in files
        if path.stat().st_mode & 0o044 and all(x.stat().st_mode & 0o011 for x in path.parents[:-1])
    }


@pytest.mark.parametrize(
    ("source", "private"),
    [
        ("new/model.safetensors", "new/model.safetensors"),
        ("new", "new/model.safetensors"),
        ("new", "new/notes.txt"),
        ("new", "new"),
    ],
)
def test_a_version_of_a_private_source_is_private(source: str, private: str) -> None:
    run("delta", "--chain", "shared", source)
    assert open_files("shared") == {"00000000.anchor.gw", "manifest.json"}
    close(private)
    before = snapshot("shared")
    run("delta", "--chain", "shared", source, code=2, warns=f"not publishing {private}, which")
    assert snapshot("shared") == before
    run("delta", "--chain", "store", source, warns=f"is private, because {private} is")
    assert run("delta", "--chain", "store", source).stderr == b""
    assert open_files("store") == set()


@pytest.mark.parametrize("umask", [0o022, 0o077])
@pytest.mark.parametrize("published", ["", "/model.safetensors"])
@pytest.mark.parametrize("mode", [0o600, 0o640])
def test_an_opened_store_and_its_checkout_stay_open(umask: int, published: str, mode: int) -> None:
    for name in ("old", "new"):
        os.chmod(f"{name}/model.safetensors", mode)
    os.umask(umask)
    run("delta", "--chain", "store", "old" + published)
    run("checkout", "store", "-o", output := "served/" if not published else "w.safetensors")
    open_all("store", output)
    run("delta", "--chain", "store", "new" + published, "--anchor-every", 1)
    run("checkout", "-f", "store", "-o", output)
    publish_all("store", [tiny(version) for version in range(41)], first=2)
    run("prune", "store", "--keep", 42)
    for path, (found, content) in (snapshot("store") | snapshot(output)).items():
        assert content is True or stat.S_IMODE(found) == 0o644, path
    assert Path(output, "model.safetensors" * (not published)).read_bytes() == model(VERSIONS[1])


def test_the_store_of_a_group_refuses_a_source_that_the_group_cannot_read() -> None:
    os.chmod("old/model.safetensors", 0o640)
    run("delta", "--chain", "store", "old")
    close("new/model.safetensors")
    run("delta", "--chain", "store", "new", code=2, warns="not publishing new/model.safetensors")


@pytest.mark.parametrize("remedy", ["open the source", "close the store", "consent"])
def test_each_remedy_for_a_refused_source_works(remedy: str) -> None:
    publish_all("store", VERSIONS[:1])
    close("new/model.safetensors")
    run("delta", "--chain", "store", "new", code=2, warns="an empty file .gradwire-readers")
    {
        "open the source": lambda: open_all("new/model.safetensors"),
        "close the store": lambda: close("store"),
        "consent": Path("store/.gradwire-readers").touch,
    }[remedy]()
    run("delta", "--chain", "store", "new")
    run("verify", "store")
    assert ("00000001.delta.gw" in open_files("store")) == (remedy != "close the store")


@pytest.mark.parametrize("store", ["home/runs/store", "link/store"])
def test_a_store_inside_a_private_folder_is_private(store: str) -> None:
    Path("home/runs").mkdir(parents=True)
    Path("link").symlink_to("home/runs")
    run("delta", "--chain", store, "old")
    close("new/model.safetensors")
    run("delta", "--chain", store, "new", code=2, warns="not publishing")
    close("home")
    run("delta", "--chain", store, "new")
    run("checkout", store, "-o", "served/")
    assert Path("served/model.safetensors").read_bytes() == model(VERSIONS[1])


def test_a_private_store_updates_a_folder_as_save_pretrained_leaves_it() -> None:
    for name in ("old", "new"):
        close(f"{name}/model.safetensors")
    run("delta", "--chain", "store", "new")
    run("checkout", "-f", "store", "-o", "old/")
    assert Path("old/notes.txt").read_text() == "new"
    assert open_files("old") == {"notes.txt"}


@pytest.mark.parametrize("private", ["new", "new/notes.txt"])
def test_a_private_file_beside_the_weights_replaces_no_open_one(private: str) -> None:
    for path in ("old/model.safetensors", private):
        close(path)
    run("delta", "--chain", "store", "new")
    before = snapshot("old")
    run("checkout", "-f", "store", "-o", "old/", code=2, warns="not writing old/notes.txt")
    assert snapshot("old") == before


def test_new_shards_of_a_private_store_do_not_close_a_served_folder() -> None:
    Path("new/notes.txt").unlink()
    Path("new/model.safetensors").rename(shard := "new/model-00001-of-00001.safetensors")
    index = {"weight_map": dict.fromkeys(VERSIONS[1], Path(shard).name)}
    Path("new/model.safetensors.index.json").write_text(json.dumps(index))
    close(shard)
    run("delta", "--chain", "store", "new")
    before = snapshot("old")
    run("checkout", "-f", "store", "-o", "old/", code=2, warns="its source store/0")
    assert snapshot("old") == before


def test_a_private_folder_has_no_readers_to_lose() -> None:
    served = "old/model.safetensors"
    run("delta", served, "new/model.safetensors", "-o", "delta.gw")
    run("delta", "--chain", "store", served)
    for path in ("delta.gw", "store", "old"):
        close(path)
    run("apply", "--in-place", served, "delta.gw")
    assert Path(served).read_bytes() == model(VERSIONS[1])
    run("checkout", "-f", "store", "-o", served)
    assert Path(served).read_bytes() == model(VERSIONS[0])


def test_a_checkout_that_changes_nothing_is_not_refused() -> None:
    run("delta", "--chain", "store", "new")
    close("store")
    before = snapshot("new")
    run("checkout", "-f", "store", "-o", "new/")
    assert snapshot("new") == before


@pytest.mark.parametrize(("umask", "expected"), [(0o077, 0o600), (0o022, 0o640), (0o007, 0o660)])
def test_the_umask_applies_to_what_is_made_from_a_file_of_a_group(umask, expected) -> None:
    os.chmod("new/model.safetensors", 0o660)
    os.mkdir("store")
    os.umask(umask)
    run("delta", "--chain", "store", "new/model.safetensors")
    run("checkout", "store", "-o", "w.safetensors")
    for name in ("store/00000000.anchor.gw", "store/manifest.json", "w.safetensors"):
        assert stat.S_IMODE(os.stat(name).st_mode) == expected, name


def test_a_default_acl_takes_the_place_of_the_umask() -> None:
    entries = [(1, 7, -1), (2, 5, USER), (4, 0, -1), (16, 5, -1), (32, 0, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    for folder in ("store", "served"):
        os.mkdir(folder)
        for kind in ("access", "default"):
            os.setxattr(folder, f"system.posix_acl_{kind}", acl)
    os.umask(0o077)
    run("delta", "--chain", "store", "old/model.safetensors")
    publish_all("store", VERSIONS[1:2], first=1)
    run("checkout", "store", "-o", "served/w.safetensors")
    for path in (Path("served/w.safetensors"), *Path("store").glob("[0m]*")):
        assert stat.S_IMODE(path.stat().st_mode) == 0o640, path
        assert struct.pack("<HHi", 2, 5, USER) in os.getxattr(path, "system.posix_acl_access")


@pytest.mark.skipif(os.getuid() != 0, reason="needs root to give a file to any group")
def test_the_group_of_a_source_passes_through_a_store() -> None:
    os.chown("new/model.safetensors", -1, TEAM)
    os.chmod("new/model.safetensors", 0o640)
    run("delta", "--chain", "store", "new/model.safetensors")
    publish_all("store", VERSIONS[2:3], first=1)
    run("checkout", "store", "-o", "w.safetensors")
    for path in (Path("w.safetensors"), *Path("store").iterdir()):
        assert (path.stat().st_gid, stat.S_IMODE(path.stat().st_mode)) == (TEAM, 0o640), path


@pytest.mark.skipif(os.getuid() != 0, reason="needs root to give a file to any user")
def test_the_owner_of_a_private_store_gets_its_new_files_but_no_other_output() -> None:
    close("old/model.safetensors")
    run("delta", "--chain", "store", "old/model.safetensors")
    for path in Path("store").iterdir():
        os.chown(path, USER, -1)
    run("delta", "--chain", "store", "new/model.safetensors")
    publish_all("store", VERSIONS[2:3], first=2)
    assert {path.stat().st_uid for path in Path("store").glob("[0m]*")} == {USER}
    run("checkout", "store", "-o", "w.safetensors")
    assert os.stat("w.safetensors").st_uid == 0


@pytest.mark.parametrize("writer", ["command", "python"])
def test_a_delta_is_as_private_as_its_base(writer: str) -> None:
    run("delta", "--chain", "store", "old/model.safetensors")
    close("store/00000000.anchor.gw")
    told = "its source store/00000000.anchor.gw is closed"
    if writer == "command":
        run("delta", "--chain", "store", "new/model.safetensors", "--anchor-every", 1, warns=told)
    else:
        with pytest.warns(UserWarning, match=told):
            publish_all("store", VERSIONS[1:2], first=1, anchor_every=1)
    assert Path("store/00000001.delta.gw").exists()
    assert open_files("store") == {"00000001.anchor.gw", "manifest.json"}


@pytest.mark.parametrize("is_fsspec", [False, True])
def test_a_private_store_stays_private(is_fsspec: bool) -> None:
    close("old/model.safetensors")
    run("delta", "--chain", "store", "old/model.safetensors")
    store = DirFileSystem("store", fsspec.filesystem("file")) if is_fsspec else "store"
    publish_all(store, [tiny(version) for version in range(41)], first=1)
    run("prune", "store", "--keep", 41)
    assert len(list(Path("store").glob("manifest.*.json"))) == 1
    assert open_files("store") == set()


@pytest.mark.parametrize("reader", ["command", "python"])
@pytest.mark.parametrize(
    ("published", "output"),
    [("", "served/"), ("", "w.safetensors"), ("/model.safetensors", "w.safetensors")],
)
@pytest.mark.parametrize("private", ["store", "store/00000001.delta.gw"])
@pytest.mark.parametrize("exists", [False, True])
def test_a_checkout_is_as_private_as_the_store(
    reader: str, output: str, published: str, private: str, exists: bool
) -> None:
    def checkout(version: int, error: str = "") -> None:
        if reader == "command":
            run("checkout", "store", version, "-f", "-o", output, code=2 * bool(error), warns=error)
            return
        with pytest.raises(gradwire.FileError, match=error) if error else contextlib.nullcontext():
            gradwire.WeightSubscriber("store").update_checkpoint(output, version)

    for name in ("old", "new"):
        run("delta", "--chain", "store", name + published)
    if exists:
        checkout(0)
        assert open_files(output)
    close(private)
    if exists:
        before = snapshot(output)
        checkout(1, f"its source {private} is closed")
        assert snapshot(output) == before
        subprocess.run(["chmod", "-R", "go-rwx", output], check=True)
    checkout(1)
    assert open_files(output) == set()


def test_a_checkout_in_another_format_is_as_private_as_the_store() -> None:
    Path("raw.bin").write_bytes(VERSIONS[0]["bias"].tobytes())
    close("raw.bin")
    run("delta", "--chain", "store", "raw.bin", "--dtype", "f32")
    run("checkout", "store", "-o", "back.bin")
    assert open_files("back.bin") == set()


@pytest.mark.parametrize(
    ("private", "left"),
    [("old", set()), ("old/model.safetensors", set()), ("old/notes.txt", {"model.safetensors"})],
)
def test_a_checkout_is_as_private_as_what_it_starts_from(private: str, left: set[str]) -> None:
    publish_all("store", VERSIONS[:2])
    close(private)
    for version in (0, 1):
        gradwire.WeightSubscriber("store").update_checkpoint("served", version, start="old")
        assert Path("served/notes.txt").exists()
        assert open_files("served") == left
        shutil.rmtree("served")


def test_a_sparse_patch_is_as_private_as_its_delta() -> None:
    publish_all("store", VERSIONS[:2])
    close(delta := "store/00000001.delta.gw")
    gradwire.to_sparse_patch(delta, VERSIONS[0], path="by_path.safetensors")
    with open(delta, "rb") as file:
        gradwire.to_sparse_patch(file, VERSIONS[0], path="by_object.safetensors")
    assert open_files("by_path.safetensors") == open_files("by_object.safetensors") == set()
