"""Neither a store nor what is made from it has more readers than its sources."""

from __future__ import annotations

import os
import shutil
import stat
import struct
from collections.abc import Iterator
from pathlib import Path

import fsspec
import gradwire
import pytest
from cli_testing import model, run
from fsspec.implementations.dirfs import DirFileSystem
from weight_versions import VERSIONS, publish_all, tiny

pytestmark = pytest.mark.filterwarnings("ignore:.*fewer users may read it")

USER, TEAM = 1001, 2001


@pytest.fixture(autouse=True)
def public_sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    umask = os.umask(0o022)
    monkeypatch.chdir(tmp_path)
    for name, state in zip(("old", "new"), VERSIONS, strict=False):
        Path(name).mkdir()
        Path(name, "model.safetensors").write_bytes(model(state))
        Path(name, "notes.txt").write_text(name)
    yield
    os.umask(umask)


def close(path: str) -> None:
    os.chmod(path, os.stat(path).st_mode & 0o700)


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
    run("delta", "--chain", "shared", source, "--anchor-every", 1, warns="fewer users may read it")
    assert open_files("shared") == {"00000000.anchor.gw"}
    run("delta", "--chain", "store", source)
    assert open_files("store") == set()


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
    if writer == "command":
        run("delta", "--chain", "store", "new/model.safetensors", "--anchor-every", 1)
    else:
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
    def checkout(version: int, warns: str = "") -> None:
        if reader == "python":
            gradwire.WeightSubscriber("store").update_checkpoint(output, version)
        else:
            run("checkout", "store", version, "-f", "-o", output, warns=warns)

    for name in ("old", "new"):
        run("delta", "--chain", "store", name + published)
    if exists:
        checkout(0)
        assert open_files(output)
    close(private)
    checkout(1, "fewer users may read it" * exists)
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
