"""Long chains of deltas, in a store of the user's own."""

import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import gradwire
import numpy as np
import pytest
from gradwire._tensors.changes import changed_positions


class Memory(gradwire.Store):
    def __init__(self):
        self.files, self.errors = {}, {}
        self.lent, self.most_lent = [], 0

    def read(self, name):
        if name in self.errors:
            raise self.errors[name]
        if name not in self.files:
            raise FileNotFoundError(name)
        return self.files[name]

    def write(self, name, data):
        self.files[name] = data

    def remove(self, name):
        del self.files[name]

    def names(self):
        return list(self.files)


class Lending(Memory):
    """Notes how many bytes of versions a reader holds at once."""

    def read(self, name):
        data = super().read(name)
        if name.endswith(".gw"):
            self.lent.append(weakref.ref(data := np.frombuffer(data, np.uint8).copy()))
            held = sum(x.size for reference in self.lent if (x := reference()) is not None)
            self.most_lent = max(self.most_lent, held)
        return data


def publish(store, count, moved, **options):
    """In each version, the first `moved` weights change. Returns the last."""
    rng, publisher = np.random.default_rng(0), gradwire.WeightPublisher(store, **options)
    state = {name: rng.standard_normal(2000, np.float32) for name in "ab"}
    for version in range(count):
        for weights in state.values():
            weights[:moved] += rng.standard_normal(moved, np.float32) / 1000
        publisher.publish(version, state)
    return state


def test_the_stack_does_not_limit_the_length_of_a_chain():
    state = publish(store := Memory(), 1000, 1, anchor_every=10**9)
    usual = threading.stack_size(2**19)
    try:
        with ThreadPoolExecutor(1) as pool:
            found = pool.submit(gradwire.WeightSubscriber(store).checkout).result()
    finally:
        threading.stack_size(usual)
    np.testing.assert_equal(found, state)


def test_verify_holds_no_whole_chain_and_finds_damage_anywhere():
    state = publish(store := Lending(), 20, 2000)
    assert len([name for name in store.files if "delta" in name]) == 19
    assert gradwire.WeightSubscriber(store).verify() == []
    assert store.most_lent < 2 * sum(weights.nbytes for weights in state.values())
    for version in range(1, 20):
        store.errors = {f"{version:08}.delta.gw": OSError("unreadable")}
        problems = gradwire.WeightSubscriber(store).verify()
        assert problems[1:] == [f"version {v} cannot be restored" for v in range(version, 20)]


@pytest.mark.parametrize("kind", ["CorruptError", "TruncatedError", "TransportError", "FileError"])
def test_readers_go_around_a_file_whatever_error_the_store_raises(kind):
    state = publish(store := Memory(), 4, 1, anchor_every=2)
    subscriber = gradwire.WeightSubscriber(store)
    subscriber.update(held := {name: np.zeros_like(x) for name, x in state.items()}, 1)
    store.errors = {"00000002.delta.gw": getattr(gradwire, kind)("bad signature")}
    assert subscriber.update(held).unreadable == ("00000002.delta.gw",)
    np.testing.assert_equal(held, state)
    (problem,) = subscriber.verify()
    assert "bad signature" in problem
    store.errors["00000002.anchor.gw"] = store.errors["00000002.delta.gw"]
    with pytest.raises(getattr(gradwire, kind), match="bad signature"):
        subscriber.checkout()


@pytest.mark.parametrize("width", [1, 2, 4, 8])
@pytest.mark.parametrize("size", [0, 1, 63, 64, 4095, 4096, 4097, 10_000])
def test_changed_positions_are_numpys_also_in_unaligned_memory(width, size):
    rng = np.random.default_rng(size)
    old = rng.integers(256, size=size * width + 1, dtype=np.uint8)[1:]
    new = old ^ (rng.random(old.size) < 0.1).astype(np.uint8)
    expected = np.flatnonzero(new.view(f"u{width}") != old.view(f"u{width}"))
    np.testing.assert_equal(changed_positions(new, old, width, expected.size), expected)
    assert not expected.size or changed_positions(new, old, width, expected.size - 1) is None
