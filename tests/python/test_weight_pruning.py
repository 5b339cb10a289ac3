"""Pruning never takes away the last route to a version that it keeps."""

import contextlib
import json
import random
import warnings

import gradwire
import pytest
from cli_testing import run
from gradwire import WeightPublisher, WeightSubscriber
from gradwire._weights.backends import FsspecStore
from weight_versions import CountingStore, assert_same, publish_all, tiny

DAMAGES = ["missing", "cut", "flipped"]
ANCHOR = "00000004.anchor.gw"


def damage(path, how):
    data = path.read_bytes()
    if how == "missing":
        path.unlink()
    else:
        path.write_bytes(data[:-7] if how == "cut" else data[:-1] + bytes([data[-1] ^ 1]))


def fill(store, count, anchor_every=2):
    publish_all(store, [tiny(version) for version in range(count)], anchor_every=anchor_every)


def listed(store):
    manifest = json.loads((store / "manifest.json").read_text())
    return sorted({file["version"] for file in manifest["files"]})


def readable(store):
    found = []
    for version in listed(store):
        with contextlib.suppress(gradwire.GradwireError):
            assert_same(WeightSubscriber(store).checkout(version), tiny(version))
            found.append(version)
    return found


def prune_by_python(store, keep, warns):
    with pytest.warns(UserWarning, match=warns) if warns else contextlib.nullcontext():
        WeightPublisher(store).prune(keep)


def prune_by_command(store, keep, warns):
    run("prune", store, "--keep", keep, "--quiet", **({"warns": warns} if warns else {}))


@pytest.mark.parametrize("prune", [prune_by_command, prune_by_python])
@pytest.mark.parametrize("how", DAMAGES)
@pytest.mark.parametrize(
    ("damaged", "oldest", "warns"),
    [
        ("4.anchor", 2, "so the versions from 2 on are kept"),
        ("4.anchor 2.anchor", 0, "so the versions from 0 on are kept"),
        ("4.anchor 3.delta", 4, "so version 4 is lost"),
        ("4.anchor 3.delta 6.anchor", 2, "so the versions from 2 on are kept"),
        ("0.anchor 2.anchor 4.anchor 6.anchor", 0, "no other anchor is intact"),
        ("2.anchor 4.delta 5.delta 6.anchor", 4, None),
    ],
)
def test_prune_keeps_what_readers_need(tmp_path, prune, how, damaged, oldest, warns):
    fill(tmp_path, 8)
    for name in damaged.split():
        damage(tmp_path / f"0000000{name}.gw", how)
    before = readable(tmp_path)
    prune(tmp_path, 3, warns)
    assert listed(tmp_path) == list(range(oldest, 8))
    assert readable(tmp_path) == [version for version in before if version >= oldest]


@pytest.mark.parametrize("seed", range(30))
def test_random_damage_costs_no_kept_version_its_route(tmp_path, seed):
    rng = random.Random(seed)
    fill(tmp_path, 9, anchor_every=rng.randint(1, 3))
    for path in sorted(tmp_path.glob("*.gw")):
        if rng.random() < (0.5 if "anchor" in path.name else 0.1):
            damage(path, rng.choice(DAMAGES))
    before, keep = readable(tmp_path), rng.randint(1, 5)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        WeightPublisher(tmp_path).prune(keep)
    kept = listed(tmp_path)
    assert kept[-keep:] == list(range(9))[-keep:]
    assert readable(tmp_path) == [version for version in before if version in kept]
    assert set(before[-1:]) <= set(kept)


def test_the_route_around_an_anchor_may_lie_in_an_older_page(tmp_path):
    fill(tmp_path, 45, anchor_every=20)
    damage(tmp_path / "00000040.anchor.gw", "cut")
    prune_by_python(tmp_path, 1, "from 20 on")
    assert not (tmp_path / "00000019.delta.gw").exists()
    assert_same(WeightSubscriber(tmp_path).checkout(), tiny(44))


@pytest.mark.parametrize("how", DAMAGES)
def test_a_publisher_warns_and_prunes_nothing_until_the_next_anchor(tmp_path, how):
    fill(tmp_path, 5)
    publisher = WeightPublisher(tmp_path, anchor_every=2, keep=2)
    damage(tmp_path / ANCHOR, how)
    for version in (5, 6):
        with pytest.warns(UserWarning, match=f"no old version was removed: {ANCHOR}"):
            publisher.publish(version, tiny(version))
        assert readable(tmp_path) == list(range(version + 1))
    publisher.publish(7, tiny(7))
    assert listed(tmp_path) == readable(tmp_path) == [6, 7]


class WatchedStore(CountingStore):
    def __init__(self):
        super().__init__()
        self.anchors_read = []
        self.refused = None

    def read(self, name):
        if name == self.refused:
            raise TimeoutError("no answer")
        if "anchor" in name and name in self.files:  # A writer also checks that a name is free.
            self.anchors_read.append(int(name[:8]))
        return super().read(name)


@pytest.mark.parametrize(("anchor_every", "read"), [(1, []), (2, [2, 4, 6]), (4, [4])])
def test_a_publisher_reads_an_anchor_only_to_drop_several_versions(anchor_every, read):
    store = WatchedStore()
    publish_all(store, [tiny(version) for version in range(8)], anchor_every=anchor_every, keep=2)
    assert store.anchors_read == read
    assert "00000003.delta.gw" not in store.files


def watched_publisher(anchor_every):
    """Return a store with the versions 0 to 4, and a publisher that has not pruned yet."""
    store = WatchedStore()
    publisher = WeightPublisher(store, anchor_every=anchor_every, keep=2)
    for version in range(5):
        publisher.publish(version, tiny(version))
    store.anchors_read.clear()
    return store, publisher


def test_a_publisher_reads_a_corrupt_anchor_once():
    store, publisher = watched_publisher(4)
    store.files[ANCHOR] = bytes(len(store.files[ANCHOR]))
    for version in (5, 6, 7):
        with pytest.warns(UserWarning, match=f"{ANCHOR} is corrupt"):
            publisher.publish(version, tiny(version))
    assert store.anchors_read == [4]


def test_a_publisher_notices_a_missing_anchor_without_reading():
    store, publisher = watched_publisher(1)
    del store.files[ANCHOR]
    with pytest.warns(UserWarning, match=f"{ANCHOR} is missing"):
        publisher.publish(5, tiny(5))
    assert store.anchors_read == []
    assert_same(WeightSubscriber(store).checkout(4), tiny(4))


def test_a_check_that_fails_stops_a_prune_but_not_a_publisher():
    store, publisher = watched_publisher(4)
    store.refused = ANCHOR
    with pytest.warns(UserWarning, match="no old version was removed: .*no answer"):
        publisher.publish(5, tiny(5))
    with pytest.raises(gradwire.FileError, match="no answer"):
        publisher.prune(1)
    store.refused = None
    assert_same(WeightSubscriber(store).checkout(0), tiny(0))
    publisher.publish(6, tiny(6))
    assert "00000000.anchor.gw" not in store.files


def test_a_remote_store_is_asked_only_for_the_size(tmp_path, monkeypatch):
    fs = pytest.importorskip("fsspec").filesystem("memory")
    url, read, cat_file = f"memory://{tmp_path.name}", [], type(fs).cat_file
    monkeypatch.setattr(
        type(fs), "cat_file", lambda self, path: read.append(path) or cat_file(self, path)
    )
    publisher = WeightPublisher(url, anchor_every=2, keep=2)
    for version in range(5):
        publisher.publish(version, tiny(version))
    assert not fs.exists(f"{url}/00000001.delta.gw")
    assert not any(path.endswith(".gw") for path in read)
    fs.pipe_file(f"{url}/{ANCHOR}", b"cut")
    with pytest.warns(UserWarning, match=f"{ANCHOR} has 3 bytes instead of"):
        publisher.publish(5, tiny(5))
    # Only a wrong size is confirmed by reading the file.
    assert [path.rpartition("/")[2] for path in read if path.endswith(".gw")] == [ANCHOR]
    assert_same(WeightSubscriber(url).checkout(), tiny(5))


def test_true_is_not_a_number_of_versions(tmp_path):
    publish_all(tmp_path, [tiny(version) for version in range(5)], anchor_every=2)
    with pytest.raises(gradwire.ArgumentError, match="keep must be a number of versions"):
        WeightPublisher(tmp_path, keep=True)
    with pytest.raises(gradwire.ArgumentError, match="keep must be a number of versions"):
        WeightPublisher(tmp_path).prune(True)
    assert readable(tmp_path) == list(range(5))


@pytest.mark.parametrize("protocol", ["memory", "file"])
def test_a_file_system_that_transforms_its_files_is_pruned(tmp_path, protocol):
    fsspec = pytest.importorskip("fsspec")

    class Prefixing(fsspec.get_filesystem_class(protocol)):
        def pipe_file(self, path, value, **options):
            super().pipe_file(path, b"8 bytes." + bytes(value), **options)

        def cat_file(self, path, start=None, end=None, **options):
            return super().cat_file(path, **options)[8:][start:end]

    store = FsspecStore(Prefixing(), str(tmp_path))
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        publish_all(store, [tiny(version) for version in range(7)], anchor_every=3, keep=1)
    assert {name[:8] for name in store.names() if name.endswith(".gw")} == {"00000006"}
