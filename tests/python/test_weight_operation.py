"""Stores in operation: long histories, rewinds, concurrent writers and caching file systems."""

import itertools
import json
import pickle
import random
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import fsspec
import gradwire
import pytest
import xxhash
from gradwire import WeightPublisher, WeightSubscriber
from gradwire._weights import store as store_module
from killing import run_with_failures
from weight_versions import CountingStore, assert_one_winner, assert_same, publish_all, tiny, wins


def filled(count, **options):
    store = CountingStore()
    publish_all(store, [tiny(version) for version in range(count)], **options)
    return store


def pages(store):
    return [name for name in store.files if name.startswith("manifest.") and name.count(".") == 2]


@pytest.mark.slow
@pytest.mark.parametrize("keep", [None, 70])
def test_traffic_does_not_grow_with_history(keep):
    store = CountingStore()
    publisher, subscriber = WeightPublisher(store, keep=keep), WeightSubscriber(store)
    held, costs = tiny(0), []
    for start in (0, 160, 320):  # anchors (20) and pages (32) repeat every 160 versions
        store.operations = store.bytes = 0
        for version in range(start, start + 160):
            publisher.publish(version, tiny(version))
            subscriber.update(held)
        costs.append((store.operations, store.bytes))
    assert costs[2][0] == costs[1][0]
    assert costs[2][1] < 1.02 * costs[1][1]  # linear growth would give 5/3
    assert_same(held, tiny(479))


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "keep"), [(0, None), (1, None), (2, 50), (3, 2)])
def test_random_publishes_rewinds_and_prunes_agree_with_a_model(seed, keep):
    rng, store, model, version = random.Random(seed), CountingStore(), {}, 100
    subscriber, held = WeightSubscriber(store), tiny(0)
    for run in range(10):
        publisher = WeightPublisher(store, anchor_every=7, rewind=True, keep=keep)
        version = max(0, version - rng.choice([0, 2, 5, 30, 90]))
        for _ in range(rng.randint(1, 60)):
            version += rng.randint(1, 2)
            publisher.publish(version, tiny(version, run))
            model = {v: r for v, r in model.items() if v < version} | {version: run}
            model = dict(list(model.items())[-(keep or len(model)) :])
        assert subscriber.update(held, strict=True).to_version == version
        assert_same(held, tiny(version, run))
        assert publisher.prune(10**6) == 0  # nothing unlisted was left behind
        if run % 4 == 3:
            publisher.prune(45)
            model = dict(list(model.items())[-45:])
        assert subscriber.verify() == []
        for v in list(model)[::9]:
            assert_same(WeightSubscriber(store).checkout(v), tiny(v, model[v]))


def check_of(covered):
    text = json.dumps(covered, sort_keys=True, separators=(",", ":"))
    return xxhash.xxh3_64_hexdigest(text.encode())


def test_a_long_manifest_of_format_1_is_paged_by_the_next_publish():
    store = filled(60)
    parts = [json.loads(store.files.pop(name)) for name in [*pages(store), "manifest.json"]]
    files = [file for part in parts for file in part["files"]]
    old = {"format": "gradwire weights", "format_version": 1, "check": check_of(files)}
    store.files["manifest.json"] = json.dumps(old | {"files": files}).encode()
    WeightPublisher(store).publish(60, tiny(60))
    assert len(pages(store)) == 1
    for version in (0, 51, 60):
        assert_same(WeightSubscriber(store).checkout(version), tiny(version))


def test_a_paged_manifest_is_as_documented():
    store, name, listed = filled(80), "manifest.json", []
    while name:
        page = json.loads(store.files[name])
        earlier = page.get("earlier")
        covered = [earlier, page["first"], page["files"]] if earlier else page["files"]
        assert page["check"] == check_of(covered)
        assert page["format_version"] == (2 if earlier else 1)
        listed[:0] = [file["version"] for file in page["files"]]
        name = earlier and f"manifest.{earlier}.json"
    assert listed == sorted([*range(80), 20, 40, 60])


def test_a_lost_page_costs_only_the_versions_that_need_it():
    store = filled(41, anchor_every=100)
    del store.files[pages(store)[0]]
    with pytest.raises(gradwire.CorruptError, match="lists versions below 32, is missing"):
        WeightSubscriber(store).checkout()
    assert WeightPublisher(store).publish(41, tiny(41)).kind == "anchor"
    assert_same(WeightSubscriber(store).checkout(), tiny(41))
    WeightPublisher(store).prune(1)
    assert sorted(store.files) == ["00000041.anchor.gw", "manifest.json"]


@pytest.mark.parametrize("version", [0, 3, 5])
def test_a_rewind_is_atomic_and_subscribers_notice_it(version):
    store, view, held = filled(6), CountingStore(), tiny(0)
    view.files = store.files
    subscriber, seen = WeightSubscriber(view), set()
    subscriber.update(held)
    assert not subscriber.has_update()
    with pytest.raises(gradwire.ArgumentError, match="rewind=True"):
        WeightPublisher(store).publish(version, tiny(version, 1))
    store.before = lambda: seen.add(tuple(WeightSubscriber(view).checkout()["w"][:2]))
    WeightPublisher(store, rewind=True).publish(version, tiny(version, 1))
    assert seen == {(5, 0), (version, 1)}
    assert subscriber.has_update()
    subscriber.update(held, strict=True)
    assert_same(held, tiny(version, 1))


def interleavings(count, first, second, **options):
    """Run ``second`` whole before each operation of ``first``, unless it would have to wait."""
    files = filled(count, **options).files
    for at in itertools.count():
        store, results = CountingStore(), []
        store.files = dict(files)

        def interrupt(store=store, results=results, at=at):
            if store.operations >= at and ".writer.gate" not in store.files:
                store.before = lambda: None
                results.append(second(store))

        store.before = interrupt
        results.insert(0, first(store))
        if len(results) == 1:
            assert at > 1
            return
        yield store, results


@pytest.fixture
def short_leases(monkeypatch):
    monkeypatch.setattr(store_module, "_STALE_SECONDS", 0.001)


@pytest.mark.parametrize("count", [0, 2])
def test_one_of_two_interleaved_publishers_wins(short_leases, count):
    for store, results in interleavings(count, lambda s: wins(s, 2, 0), lambda s: wins(s, 2, 1)):
        assert_one_winner(store, 2, results)


@pytest.mark.slow
@pytest.mark.parametrize("version", [39, 40], ids=["rewind", "new page"])
def test_publishing_and_pruning_may_interleave(short_leases, version):
    def publish(store):
        WeightPublisher(store, rewind=True).publish(version, tiny(version, 1))

    def prune(store):
        WeightPublisher(store).prune(38)

    for order in ((publish, prune), (prune, publish)):
        for store, _ in interleavings(40, *order, anchor_every=2):
            assert_same(WeightSubscriber(store).checkout(), tiny(version, 1))
            assert WeightSubscriber(store).verify() == []


def test_readers_retry_when_old_versions_vanish():
    def replace_all(store):
        WeightPublisher(store, anchor_every=1, keep=1).publish(50, tiny(50))

    def checkout(store):
        return WeightSubscriber(store).checkout()

    for _, (state, _) in interleavings(41, checkout, replace_all, anchor_every=30):
        assert_same(state, tiny(50))
    for _, (problems, _) in interleavings(3, lambda s: WeightSubscriber(s).verify(), replace_all):
        assert problems == []


def test_a_commit_whose_response_was_lost_keeps_its_files():
    class Repeating(CountingStore):
        def write_if_unchanged(self, *arguments):
            super().write_if_unchanged(*arguments)
            return super().write_if_unchanged(*arguments)

    store = Repeating()
    assert_one_winner(store, 0, [wins(store, 0, 0)])


@pytest.mark.parametrize("scheme", ["", "memory:/"])
def test_one_of_several_threads_wins(tmp_path, scheme):
    store, gate = f"{scheme}{tmp_path}", threading.Barrier(3)

    def race(version, run):
        gate.wait()
        return wins(store, version, run)

    with ThreadPoolExecutor(3) as pool:
        for version in range(8):
            assert_one_winner(store, version, list(pool.map(race, [version] * 3, range(3))))


@pytest.mark.parametrize("cache", ["simplecache", "filecache", "blockcache"])
def test_content_caches_are_bypassed(tmp_path, cache):
    url = f"memory:/{tmp_path}"
    publisher, subscriber = WeightPublisher(url), WeightSubscriber(f"{cache}::{url}")
    for version in range(3):
        publisher.publish(version, tiny(version))
        assert_same(subscriber.checkout(), tiny(version))


def test_cached_listings_are_dropped():
    store = CountingStore()

    class Remembering(fsspec.AbstractFileSystem):
        def ls(self, path, detail):
            return self.dircache.setdefault("", store.names())

        def invalidate_cache(self, path=None):
            self.dircache.clear()

        def cat_file(self, path):
            return store.read(path if path in self.ls("", False) else "absent")

    subscriber = WeightSubscriber(Remembering())
    assert subscriber.newest() is None
    for version in range(3):
        WeightPublisher(store).publish(version, tiny(version))
        assert_same(subscriber.checkout(), tiny(version))


@pytest.mark.slow
def test_a_folder_that_cannot_be_synced_is_usable(tmp_path):
    script = "import gradwire, sys; gradwire.WeightPublisher(sys.argv[1]).publish(0, {'w': 1.0})"
    assert not run_with_failures([sys.executable, "-c", script, tmp_path], {}).stderr
    assert WeightSubscriber(tmp_path).checkout() == {"w": 1.0}


def test_publishers_and_subscribers_can_be_pickled(tmp_path):
    pair, held = (WeightPublisher(tmp_path), WeightSubscriber(tmp_path)), tiny(9)
    for version, base in enumerate([None, 0]):
        pair[0].publish(version, tiny(version))
        assert pair[1].update(held).from_version == base
        pair = pickle.loads(pickle.dumps(pair))
