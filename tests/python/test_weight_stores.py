"""Where versions are kept: folders, fsspec, process groups; what stays there and what goes."""

from __future__ import annotations

import errno
import json
import os
from pathlib import Path
from typing import Any

import gradwire
import numpy as np
import pytest
import xxhash
from gradwire import _core
from ranks import run_ranks
from weight_versions import VERSIONS, assert_same, blank, publish_all


@pytest.fixture(params=["folder", "url", "file system", "object store", "file url"])
def any_store(request: Any, tmp_path: Path) -> Any:
    if request.param == "folder":
        return str(tmp_path / "a" / "b")
    fsspec = pytest.importorskip("fsspec")
    if request.param == "file url":
        return f"file://{tmp_path}/store"
    fs = fsspec.filesystem("memory")
    path = f"/{tmp_path.name}"
    if request.param == "url":
        return f"memory:/{path}"
    from fsspec.implementations.dirfs import DirFileSystem

    if request.param == "object store":
        from fsspec.implementations.asyn_wrapper import AsyncFileSystemWrapper

        fs = AsyncFileSystemWrapper(fs)
    return DirFileSystem(path, fs)


def test_every_store_keeps_versions(any_store: Any) -> None:
    publisher = gradwire.WeightPublisher(any_store, anchor_every=3, keep=2)
    subscriber = gradwire.WeightSubscriber(any_store)
    assert subscriber.newest() is None
    held = blank(VERSIONS[0])
    for version, state in enumerate(VERSIONS[:8]):
        publisher.publish(version, state)
        subscriber.update(held)
        assert_same(held, state)
    assert subscriber.verify() == []
    assert gradwire.WeightPublisher(any_store).publish(8, VERSIONS[8]).kind == "delta"
    assert_same(subscriber.checkout(8), VERSIONS[8])


def test_files_of_a_file_system_appear_whole(tmp_path: Path) -> None:
    """Over one that is no object store a file is written beside its place, then moved."""
    pytest.importorskip("fsspec")
    from fsspec.implementations.dirfs import DirFileSystem
    from fsspec.implementations.local import LocalFileSystem

    class FullDisk(LocalFileSystem):
        def pipe_file(self, path: str, value: bytes, **options: Any) -> None:
            super().pipe_file(path, value[: len(value) // 2], **options)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    publish_all(tmp_path, VERSIONS[:2])
    before = {name: (tmp_path / name).read_bytes() for name in os.listdir(tmp_path)}
    store = DirFileSystem(str(tmp_path), FullDisk(skip_instance_cache=True))
    with pytest.raises(gradwire.FileError) as caught:
        gradwire.WeightPublisher(store).publish(2, VERSIONS[2])
    assert caught.value.errno == errno.ENOSPC
    assert {name: (tmp_path / name).read_bytes() for name in os.listdir(tmp_path)} == before


def test_keep_leaves_versions_and_what_they_need(tmp_path: Path) -> None:
    publish_all(tmp_path, VERSIONS[:9], anchor_every=4, keep=3)
    # The last three are 6, 7, 8; 6 is a delta that begins at the anchor of 4.
    files = ["00000004.anchor.gw", "00000004.delta.gw"]
    files += [f"{version:08d}.delta.gw" for version in (5, 6, 7, 8)]
    files += ["00000008.anchor.gw", "manifest.json"]
    assert sorted(os.listdir(tmp_path)) == sorted(files)
    for version in (4, 5, 6, 7, 8):
        assert_same(gradwire.WeightSubscriber(tmp_path).checkout(version), VERSIONS[version])
    with pytest.raises(gradwire.ArgumentError, match=r"version 3 is not in the store.*4 to 8"):
        gradwire.WeightSubscriber(tmp_path).checkout(3)


def test_prune_removes_versions_and_what_killed_writers_left(tmp_path: Path) -> None:
    publish_all(tmp_path, VERSIONS[:9], anchor_every=4)
    (tmp_path / ".00000003.delta.gw.0123abcd.tmp").write_bytes(b"part")
    (tmp_path / "00000002.anchor.gw").write_bytes(b"of another run")
    (tmp_path / "00000009.delta.gw").write_bytes(b"being written")
    (tmp_path / "notes.txt").write_text("mine")
    publisher = gradwire.WeightPublisher(tmp_path)
    assert publisher.prune(1) == 9 + 2
    left = {"00000008.anchor.gw", "00000008.delta.gw", "00000009.delta.gw", "manifest.json"}
    assert set(os.listdir(tmp_path)) == left | {"notes.txt"}
    assert publisher.prune(1) == 0
    assert publisher.publish(9, VERSIONS[9]).kind == "delta"
    assert_same(gradwire.WeightSubscriber(tmp_path).checkout(), VERSIONS[9])


def test_the_manifest_tells_of_files(tmp_path: Path) -> None:
    publish_all(tmp_path, VERSIONS[:2])
    manifest = json.loads((tmp_path / "manifest.json").read_text())
    assert (manifest["format"], manifest["format_version"]) == ("gradwire weights", 1)
    anchor, delta = manifest["files"]
    assert (anchor["version"], anchor["base"], delta["version"], delta["base"]) == (0, None, 1, 0)
    data = (tmp_path / "00000001.delta.gw").read_bytes()
    assert (delta["bytes"], delta["hash"]) == (len(data), xxhash.xxh3_64_hexdigest(data))


@pytest.mark.parametrize("n", [0, 1, 7, 4096, 100_000])
def test_hashes_are_xxh3(n: int) -> None:
    for data in (bytes(n), np.random.default_rng(n).bytes(n)):
        assert _core.xxh3_64(np.frombuffer(data, np.uint8)) == xxhash.xxh3_64_intdigest(data)


def follow_a_group(rank: int, world: int) -> list[Any]:
    store = gradwire.ProcessGroupStore(src=1)
    held = blank(VERSIONS[0])
    log: list[Any] = []
    publisher = gradwire.WeightPublisher(store, anchor_every=3) if rank == 1 else None
    subscriber = gradwire.WeightSubscriber(store)
    for version, state in enumerate(VERSIONS[:7]):
        try:
            if publisher:
                publisher.publish(version, {"bad": object()} if version == 2 else state)
            else:
                if rank == 2 and version == 4:
                    held["embed"][0, 0] += 1
                log.append(subscriber.update(held).from_version)
                assert_same(held, state)
        except gradwire.GradwireError as error:
            log.append(f"{type(error).__name__}: {error}")
    return log


def follow_on_a_device(rank, world, device):
    import torch
    from accelerator import REAL
    from gradwire._weights import group_store

    from testbed.accelerator import simulation

    group_store._PIECE_BYTES = 1000
    with torch.inference_mode():
        store = gradwire.ProcessGroupStore()
    held = blank(VERSIONS[0])
    end = gradwire.WeightSubscriber(store) if rank else gradwire.WeightPublisher(store)
    for version, state in enumerate(VERSIONS[:2]):
        if rank:
            end.update(held)
            assert_same(held, state)
        else:
            end.publish(version, state)
    if not REAL:
        assert simulation.take_peak_bytes() == 0
        assert [call.nbytes for call in simulation.take_collectives()].count(1000) > 2


@pytest.mark.slow
def test_a_version_passes_through_a_device_in_pieces():
    pytest.importorskip("accelerator").run(follow_on_a_device, 2)


@pytest.mark.slow
def test_a_process_group_carries_versions() -> None:
    first, sender, last = run_ranks(follow_a_group, 3)
    assert len(sender) == 1
    assert sender[0].startswith("ArgumentError: tensor 'bad': cannot compress object")
    failed = f"TransportError: rank 1 could not publish: {sender[0]}"
    assert first == [None, 0, failed, 1, 3, 4, 5]
    assert last == [None, 0, failed, 1, None, 4, 5]
