"""Stores that lost, cut, or mixed up files: one error that names the version, or a way round."""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import gradwire
import pytest
import xxhash
from cli_testing import model, run
from gradwire._weights.backends import FolderStore
from weight_versions import VERSIONS, assert_same, blank, publish_all, step


def damage(path: Path, how: str) -> None:
    data = path.read_bytes()
    flipped = bytearray(data)
    flipped[len(data) // 2] ^= 1
    if how == "missing":
        path.unlink()
    else:
        changed = {"cut": data[:-7], "empty": b"", "flipped": bytes(flipped), "longer": data + b"x"}
        path.write_bytes(changed[how])


DAMAGES = {
    "missing": gradwire.FileError,
    "cut": gradwire.TruncatedError,
    "empty": gradwire.TruncatedError,
    "flipped": gradwire.CorruptError,
    "longer": gradwire.CorruptError,
}


@pytest.mark.parametrize("how", DAMAGES)
def test_a_publisher_whose_last_version_is_lost_goes_on_with_an_anchor(
    tmp_path: Path, how: str
) -> None:
    publish_all(tmp_path, VERSIONS[:4])
    damage(tmp_path / "00000002.delta.gw", how)
    assert gradwire.WeightPublisher(tmp_path).publish(4, VERSIONS[4]).kind == "anchor"
    assert_same(gradwire.WeightSubscriber(tmp_path).checkout(), VERSIONS[4])


@pytest.mark.slow
@pytest.mark.parametrize("how", DAMAGES)
@pytest.mark.parametrize("held_before", [False, True], ids=["from the anchor", "from a version"])
def test_a_version_that_is_lost_is_named(tmp_path: Path, how: str, held_before: bool) -> None:
    publish_all(tmp_path, VERSIONS[:5])
    subscriber, held = gradwire.WeightSubscriber(tmp_path), blank(VERSIONS[0])
    if held_before:
        subscriber.update(held, 1)
    before = {name: x.copy() for name, x in held.items()}
    damage(tmp_path / "00000003.delta.gw", how)
    with pytest.raises(DAMAGES[how], match=r"version 3: .*"):
        subscriber.update(held)
    assert_same(held, before)
    assert subscriber.version == (1 if held_before else None)
    assert subscriber.update(held, 2).to_version == 2
    assert_same(held, VERSIONS[2])
    problems = subscriber.verify()
    assert problems[0].startswith(("version 3: ", "[Errno 2] version 3: "))
    assert problems[1:] == ["version 3 cannot be restored", "version 4 cannot be restored"]


@pytest.mark.parametrize("how", DAMAGES)
def test_another_way_is_taken_round_a_lost_file(tmp_path: Path, how: str) -> None:
    publish_all(tmp_path, VERSIONS[:7], anchor_every=5)
    subscriber, held = gradwire.WeightSubscriber(tmp_path), blank(VERSIONS[0])
    subscriber.update(held, 3)
    damage(tmp_path / "00000004.delta.gw", how)
    report = subscriber.update(held)
    assert (report.from_version, report.to_version) == (None, 6)
    assert_same(held, VERSIONS[6])
    damage(tmp_path / "00000005.anchor.gw", how)
    subscriber.update(held, 2)
    with pytest.raises(gradwire.GradwireError, match=r"version [45]: "):
        subscriber.update(held)
    assert_same(held, VERSIONS[2])


@pytest.mark.parametrize("is_on_disk", [False, True])
def test_a_publisher_that_prunes_meanwhile_is_no_error(
    tmp_path: Path, tmp_path_factory: Any, is_on_disk: bool
) -> None:
    publish_all(tmp_path, VERSIONS[:5], anchor_every=4)

    class Racing(FolderStore):
        def read(self, name: str) -> bytes:
            if name.endswith(".gw") and len(os.listdir(tmp_path)) > 3:
                publish_all(tmp_path, VERSIONS[5:9], first=5, anchor_every=4, keep=1)
            return super().read(name)

    held, subscriber = blank(VERSIONS[0]), gradwire.WeightSubscriber(Racing(tmp_path))
    if is_on_disk:
        path = tmp_path_factory.mktemp("served") / "w.safetensors"
        assert subscriber.update_checkpoint(path).to_version == 8
    assert subscriber.update(held).to_version == 8
    assert_same(held, VERSIONS[8])


def test_a_version_that_is_not_there_is_refused(tmp_path: Path) -> None:
    subscriber, held = gradwire.WeightSubscriber(tmp_path), blank(VERSIONS[0])
    for call in (subscriber.update, lambda held: subscriber.checkout()):
        with pytest.raises(gradwire.ArgumentError, match="holds no version yet"):
            call(held)
    publish_all(tmp_path, VERSIONS[:3], first=10)
    for version in (9, 13):
        with pytest.raises(gradwire.ArgumentError, match=f"version {version} is not in the store"):
            subscriber.update(held, version)


@pytest.mark.parametrize("share", [0, 1, 10, 50, 90, 99])
def test_a_manifest_written_in_part_is_refused(tmp_path: Path, share: int) -> None:
    publish_all(tmp_path, VERSIONS[:3])
    path = tmp_path / "manifest.json"
    data = path.read_bytes()
    path.write_bytes(data[: len(data) * share // 100])
    held = blank(VERSIONS[0])
    for call in (
        lambda: gradwire.WeightSubscriber(tmp_path).update(held),
        lambda: gradwire.WeightPublisher(tmp_path).publish(3, VERSIONS[3]),
    ):
        with pytest.raises(gradwire.CorruptError, match=r"manifest\.json: damaged"):
            call()
    assert_same(held, blank(VERSIONS[0]))


def edit(path: Path, change: Callable[[dict], None]) -> None:
    """Change a manifest and make its check agree."""
    document = json.loads(path.read_bytes())
    change(document)
    if document["check"] and "files" in document:
        text = json.dumps(document["files"], sort_keys=True, separators=(",", ":"))
        document["check"] = xxhash.xxh3_64_hexdigest(text.encode())
    path.write_text(json.dumps(document))


@pytest.mark.parametrize(
    ("change", "error", "message"),
    [
        (lambda d: d.update(format_version=3), gradwire.UnsupportedError, "format_version is 3"),
        (lambda d: d.update(format="x"), gradwire.CorruptError, "format is 'x'"),
        (lambda d: d.update(check=""), gradwire.CorruptError, "hash that check names"),
        (lambda d: d.pop("files"), gradwire.CorruptError, "damaged"),
        (lambda d: d["files"][0].pop("hash"), gradwire.CorruptError, "damaged"),
        (lambda d: d["files"][1].update(base=1), gradwire.CorruptError, "out of order"),
        (lambda d: d["files"][1].update(version=2), gradwire.CorruptError, "listed twice"),
        (lambda d: d["files"][1].update(tag="../x"), gradwire.CorruptError, "hexadecimal"),
        (lambda d: d["files"].reverse(), gradwire.CorruptError, "out of order"),
        (lambda d: d["files"][1].update(base="0"), gradwire.CorruptError, "out of range"),
        (lambda d: d["files"][1].update(bytes=-1), gradwire.CorruptError, "out of range"),
        (lambda d: d["files"][1].update(version=True), gradwire.CorruptError, "out of range"),
        (lambda d: d["files"].pop(1), gradwire.CorruptError, r"version 2 .* no file of version 1"),
    ],
)
def test_a_manifest_that_is_wrong_is_refused(
    tmp_path: Path, change: Any, error: type, message: str
) -> None:
    publish_all(tmp_path, VERSIONS[:3])
    path = tmp_path / "manifest.json"
    edit(path, change)
    with pytest.raises(error, match=message):
        gradwire.WeightSubscriber(tmp_path).update(blank(VERSIONS[0]))


def test_a_lost_manifest_is_no_empty_store(tmp_path: Path) -> None:
    publish_all(tmp_path, VERSIONS[:3])
    (tmp_path / "manifest.json").unlink()
    for call in (
        gradwire.WeightSubscriber(tmp_path).newest,
        lambda: gradwire.WeightPublisher(tmp_path).publish(3, VERSIONS[3]),
    ):
        with pytest.raises(gradwire.CorruptError, match=r"versions but no manifest\.json"):
            call()


def replace_delta_2(store: Path) -> None:
    """Put a delta from other tensors in its place, and make the manifest agree."""
    frame = gradwire.compress_batch(step(VERSIONS[3], 9), reference=VERSIONS[3])
    (store / "00000002.delta.gw").write_bytes(frame)

    def agree(document: dict) -> None:
        (file,) = (x for x in document["files"] if x.get("base") == 1)
        file.update(bytes=len(frame), hash=xxhash.xxh3_64_hexdigest(frame))

    edit(store / "manifest.json", agree)


def test_a_file_of_another_version_is_refused_whoever_wrote_the_manifest(tmp_path: Path) -> None:
    publish_all(tmp_path, VERSIONS[:3])
    replace_delta_2(tmp_path)
    subscriber, held = gradwire.WeightSubscriber(tmp_path), blank(VERSIONS[0])
    subscriber.update(held, 1)
    with pytest.raises(gradwire.CorruptError, match=r"version 2: 00000002\.delta\.gw: tensor 'emb"):
        subscriber.update(held)
    assert_same(held, VERSIONS[1])
    assert "version 2: " in subscriber.verify()[0]


@pytest.mark.parametrize("is_command", [False, True])
def test_a_base_that_does_not_decode_leads_to_an_anchor(tmp_path: Path, is_command: bool) -> None:
    publish_all(store := tmp_path / "store", VERSIONS[:3])
    replace_delta_2(store)
    if is_command:
        (source := tmp_path / "w.safetensors").write_bytes(model(VERSIONS[3]))
        run("delta", "--chain", store, source)
    else:
        gradwire.WeightPublisher(store).publish(3, VERSIONS[3])
    assert [path.name for path in store.glob("00000003*")] == ["00000003.anchor.gw"]
    assert_same(gradwire.WeightSubscriber(store).checkout(), VERSIONS[3])


def test_equal_weights_do_not_stand_in_for_a_lost_delta_with_new_settings(tmp_path: Path) -> None:
    store, folder, served = tmp_path / "store", tmp_path / "folder", tmp_path / "served"
    folder.mkdir()
    (folder / "model.safetensors").write_bytes(model(VERSIONS[0]))
    for theta in (1, 2):
        (folder / "config.json").write_text(json.dumps({"rope_theta": theta}))
        run("delta", "--chain", store, folder)
    subscriber = gradwire.WeightSubscriber(store)
    subscriber.update_checkpoint(served, 0)
    (store / "00000001.delta.gw").unlink()
    with pytest.raises(gradwire.FileError, match="version 1: "):
        subscriber.update_checkpoint(served)
    assert subscriber.version == 0


def test_a_checkpoint_names_a_delta_that_does_not_decode_and_stays(tmp_path: Path) -> None:
    publish_all(store := tmp_path / "store", VERSIONS[:4])
    replace_delta_2(store)
    subscriber, path = gradwire.WeightSubscriber(store), tmp_path / "w.safetensors"
    subscriber.update_checkpoint(path, 1)
    before = path.read_bytes()
    with pytest.raises(gradwire.CorruptError, match=r"version 2: 00000002\.delta\.gw: tensor"):
        subscriber.update_checkpoint(path)
    assert path.read_bytes() == before


@pytest.mark.parametrize("how", DAMAGES)
def test_a_checkpoint_goes_around_a_lost_file_or_names_it(tmp_path: Path, how: str) -> None:
    publish_all(store := tmp_path / "store", VERSIONS[:4], anchor_every=3)
    subscriber, path = gradwire.WeightSubscriber(store), tmp_path / "w.safetensors"
    subscriber.update_checkpoint(path, 1)
    damage(store / "00000002.delta.gw", how)
    with pytest.raises(DAMAGES[how], match=r"version 2: ") as caught:
        subscriber.update_checkpoint(path, 2)
    assert how != "missing" or caught.value.errno == errno.ENOENT
    report = subscriber.update_checkpoint(path)
    assert (report.from_version, report.unreadable) == (None, ("00000002.delta.gw",))
