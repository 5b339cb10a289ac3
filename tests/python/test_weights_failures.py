"""Weight synchronisation when something is wrong: one clear error or the right result."""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import gradwire
import numpy as np
import pytest
import torch
from gradwire._tensors import targets as _targets
from gradwire._weights.backends import FolderStore
from weight_versions import VERSIONS, State, assert_same, blank, make_state, publish_all, step


class KilledError(BaseException):
    """What a program does not catch."""


class FailingStore(FolderStore):
    """Fails at one of its operations, before, in the middle of, or after what it does."""

    def __init__(self, path: Path, at: int, when: str, error: BaseException) -> None:
        super().__init__(path)
        self.operations = 0
        self._at, self._when, self._error = at, when, error

    def _do(self, operation: Callable[[], Any], half: Callable[[], Any] | None = None) -> Any:
        self.operations += 1
        if self.operations - 1 != self._at:
            return operation()
        if self._when == "after":
            operation()
        elif self._when == "half" and half is not None:
            half()
        raise self._error

    def read(self, name: str) -> bytes:
        return self._do(lambda: FolderStore.read(self, name))

    def write(self, name: str, data: bytes) -> None:
        half = None if name == "manifest.json" else lambda: self._leave_part(name, data)
        self._do(lambda: FolderStore.write(self, name, data), half)

    def _leave_part(self, name: str, data: bytes) -> None:
        FolderStore.write(self, name, data[: len(data) // 2])

    def remove(self, name: str) -> None:
        self._do(lambda: FolderStore.remove(self, name))

    def names(self) -> list[str]:
        return self._do(lambda: FolderStore.names(self))


KILLED = KilledError()
NO_SPACE = gradwire.FileError(errno.ENOSPC, os.strerror(errno.ENOSPC), "somewhere")


# --- a publisher that fails ----------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:old versions could not be removed")
@pytest.mark.parametrize("when", ["before", "half", "after"])
@pytest.mark.parametrize("error", [KILLED, NO_SPACE], ids=["killed", "no space"])
@pytest.mark.parametrize("published", [0, 1], ids=["new process", "same process"])
def test_a_publisher_may_fail_at_every_point(
    tmp_path: Path, when: str, error: BaseException, published: int
) -> None:
    count = publish_failing(tmp_path / "none", 10**6, when, error, published)
    assert count >= 4  # read and write the manifest, write and remove files
    for at in range(count):
        publish_failing(tmp_path / str(at), at, when, error, published)


def publish_failing(path: Path, at: int, when: str, error: BaseException, published: int) -> int:
    """Publish version 6 by a publisher that starts, or version 7 by one that did 6; how many
    operations that took.
    """
    publish_all(path, VERSIONS[:6], anchor_every=3)
    subscriber, held = gradwire.WeightSubscriber(path), blank(VERSIONS[0])
    subscriber.update(held)
    store = FailingStore(path, 1000 + at, when, error)
    publisher = gradwire.WeightPublisher(store, anchor_every=3, keep=2)
    if published:
        publisher.publish(6, VERSIONS[6])
    version = 6 + published
    store.operations = 1000
    try:
        publisher.publish(version, VERSIONS[version])
    except (KilledError, gradwire.FileError):
        assert store.operations == 1001 + at
    count = store.operations - 1000
    check_goes_on(path, subscriber, held, publisher, version)
    return count


def check_goes_on(path: Path, subscriber: Any, held: State, publisher: Any, version: int) -> None:
    """Old and new readers and writers go on, whether the version came to be or not."""
    for reader, place in ((subscriber, held), (gradwire.WeightSubscriber(path), blank(held))):
        found = reader.update(place).to_version
        assert found in (version - 1, version)
        assert_same(place, VERSIONS[found])
        assert reader.verify() == []
    for writer in (publisher, gradwire.WeightPublisher(path)):
        version += 1
        writer.publish(version, VERSIONS[version])
        assert subscriber.update(held).to_version == version
        assert_same(held, VERSIONS[version])
    gradwire.WeightPublisher(path).prune(1)
    assert gradwire.WeightSubscriber(path).verify() == []
    assert not [name for name in os.listdir(path) if name.endswith(".tmp")]


@pytest.mark.parametrize("when", ["before", "half", "after"])
def test_the_first_version_may_fail_at_every_point(tmp_path: Path, when: str) -> None:
    for at in range(5):
        store = FailingStore(tmp_path / str(at), at, when, KILLED)
        try:
            gradwire.WeightPublisher(store).publish(0, VERSIONS[0])
        except KilledError:
            published = gradwire.WeightSubscriber(tmp_path / str(at)).newest() == 0
        else:
            published = True
        gradwire.WeightPublisher(tmp_path / str(at)).publish(int(published), VERSIONS[1])
        assert_same(gradwire.WeightSubscriber(tmp_path / str(at)).checkout(), VERSIONS[1])


def test_a_full_disk_is_a_file_error_and_leaves_the_store_as_it_was(
    tmp_path: Path, monkeypatch: Any
) -> None:
    publisher = gradwire.WeightPublisher(tmp_path)
    publisher.publish(0, VERSIONS[0])
    files = sorted(os.listdir(tmp_path))

    def no_space(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patched:
        patched.setattr(os, "fsync", no_space)
        with pytest.raises(gradwire.FileError, match=r"00000001\.delta\.gw") as caught:
            publisher.publish(1, VERSIONS[1])
    assert caught.value.errno == errno.ENOSPC
    assert sorted(os.listdir(tmp_path)) == files
    assert publisher.publish(1, VERSIONS[1]).kind == "delta"
    assert gradwire.WeightSubscriber(tmp_path).verify() == []


@pytest.mark.parametrize(
    ("version", "message"),
    [
        (5, "version 5 is not above 5, the store's newest"),
        (4, "version 4 is not above 5"),
        (-1, "version must be 0 to"),
        (2**63, "version must be 0 to"),
        (6.0, "version must be a whole number, got 6.0"),
        ("6", "version must be a whole number"),
    ],
)
def test_versions_must_ascend(tmp_path: Path, version: Any, message: str) -> None:
    publisher = gradwire.WeightPublisher(tmp_path)
    publisher.publish(5, VERSIONS[0])
    for writer in (publisher, gradwire.WeightPublisher(tmp_path)):
        with pytest.raises(gradwire.ArgumentError, match=message):
            writer.publish(version, VERSIONS[1])
    assert gradwire.WeightSubscriber(tmp_path).verify() == []


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"anchor_every": 0}, "anchor_every must be 1 to"),
        ({"keep": 0}, "keep must be 1 to"),
        ({"level": 9}, "level"),
        ({"threads": 0}, "threads must be 1 to"),
    ],
)
def test_options_out_of_range_are_refused(tmp_path: Path, options: dict, message: str) -> None:
    with pytest.raises(gradwire.ArgumentError, match=message):
        gradwire.WeightPublisher(tmp_path, **options)


@pytest.mark.parametrize("store", [3, None, object()])
def test_what_is_no_store_is_refused(store: Any) -> None:
    with pytest.raises(gradwire.ArgumentError, match="store must be a path"):
        gradwire.WeightSubscriber(store)


def test_a_publisher_notices_another_one(tmp_path: Path) -> None:
    former, later = gradwire.WeightPublisher(tmp_path), gradwire.WeightPublisher(tmp_path)
    former.publish(0, VERSIONS[0])
    later.publish(1, VERSIONS[1])
    for _ in range(2):  # a retry does not take the store back
        with pytest.raises(gradwire.ArgumentError, match="wrote version 0 last, another one 1"):
            former.publish(2, VERSIONS[2])
    assert later.publish(2, VERSIONS[2]).kind == "delta"


def test_a_tensor_that_cannot_be_published_is_named(tmp_path: Path) -> None:
    publisher = gradwire.WeightPublisher(tmp_path)
    for bad, message in (
        ("text", "cannot compress str"),
        (torch.empty(3, device="meta"), "meta device"),
        (torch.zeros(3, 3).to_sparse(), "sparse"),
        (np.zeros(3, complex), "complex128"),
    ):
        with pytest.raises(gradwire.ArgumentError, match=f"tensor 'x': .*{message}"):
            publisher.publish(0, {"x": bad})
    with pytest.raises(gradwire.ArgumentError, match="must be a mapping"):
        publisher.publish(0, [np.zeros(3)])
    assert gradwire.WeightSubscriber(tmp_path).newest() is None


# --- tensors that are not what they should be ----------------------------------------------------


@pytest.mark.parametrize("version", [1, 2], ids=["no delta", "a delta"])
def test_tensors_that_somebody_modified_are_made_right(tmp_path: Path, version: int) -> None:
    publish_all(tmp_path, VERSIONS[:3])
    subscriber, held = gradwire.WeightSubscriber(tmp_path), blank(VERSIONS[0])
    subscriber.update(held, 1)
    held["bias"][7] += 1
    modified = {name: x.copy() for name, x in held.items()}
    with pytest.raises(gradwire.ArgumentError, match="not those of version 1 any more"):
        subscriber.update(held, version, strict=True)
    assert_same(held, modified)
    report = subscriber.update(held, version)
    assert (report.from_version, report.to_version) == (None, version)
    assert_same(held, VERSIONS[version])


def test_other_tensors_are_brought_to_the_version_too(tmp_path: Path) -> None:
    publish_all(tmp_path, VERSIONS[:2])
    subscriber = gradwire.WeightSubscriber(tmp_path)
    for version in (0, 0, 1, 1):
        held = blank(VERSIONS[0])
        subscriber.update(held, version)
        assert_same(held, VERSIONS[version])


def test_a_store_of_another_run_with_the_same_versions_is_noticed(tmp_path: Path) -> None:
    other = [step(make_state(7), 7)]
    other.append(step(other[0], 8))
    publish_all(tmp_path, VERSIONS[:2])
    subscriber, held = gradwire.WeightSubscriber(tmp_path), blank(VERSIONS[0])
    for states, version in ((VERSIONS, 0), (other, 0), (other, 1), (VERSIONS, 1), (other, 1)):
        shutil.rmtree(tmp_path)
        publish_all(tmp_path, states[:2])
        subscriber.update(held, version)
        assert_same(held, states[version])


@pytest.mark.parametrize(
    ("name", "tensor", "message"),
    [
        ("bias", None, "the version has it"),
        ("bias", np.zeros(100), "float64"),
        ("bias", np.zeros(99, np.float32), "shape"),
        ("bias", [0.0] * 100, "list"),
        ("bias", np.broadcast_to(np.float32(0), 100), "contiguous|read-only"),
        ("bias", torch.zeros(100, device="meta"), "meta"),
        ("bias", torch.zeros(100).to_sparse(), "sparse"),
        ("bias", torch.zeros(200, dtype=torch.float16)[::2], "float16"),
        ("bias", torch.zeros(400)[::2], "shape"),
    ],
)
def test_tensors_that_do_not_fit_are_named_before_any_is_written(
    tmp_path: Path, name: str, tensor: Any, message: str
) -> None:
    publish_all(tmp_path, VERSIONS[:1])
    held: Any = blank(VERSIONS[0])
    held[name] = tensor
    if tensor is None:
        del held[name]
    with pytest.raises(gradwire.ArgumentError, match=f"tensor '{name}': .*({message})"):
        gradwire.WeightSubscriber(tmp_path).update(held)
    assert not any(x.any() for key, x in held.items() if key != name)


# --- an update that fails ------------------------------------------------------------------------


@pytest.mark.parametrize("deltas", [1, 3])
def test_an_update_may_fail_at_every_read(tmp_path: Path, deltas: int) -> None:
    publish_all(tmp_path, VERSIONS[: 1 + deltas])
    for at in range(1 + deltas):
        held = blank(VERSIONS[0])
        store = FailingStore(tmp_path, at + 100, "before", KILLED)
        subscriber = gradwire.WeightSubscriber(store)
        subscriber.update(held, 0)
        store.operations = 100
        with pytest.raises(KilledError):
            subscriber.update(held)
        assert_same(held, VERSIONS[0])
        assert subscriber.update(held).from_version == 0
        assert_same(held, VERSIONS[deltas])


@pytest.mark.slow
@pytest.mark.parametrize("version", [0, 1, 3], ids=["an anchor", "a delta", "deltas"])
@pytest.mark.parametrize("error", [KILLED, MemoryError(), RuntimeError("CUDA")], ids=repr)
def test_an_update_may_fail_at_every_write(
    tmp_path: Path, monkeypatch: Any, version: int, error: BaseException
) -> None:
    publish_all(tmp_path, VERSIONS[:4])
    write = _targets.Target.write
    for at in range(4):
        subscriber, held = gradwire.WeightSubscriber(tmp_path), blank(VERSIONS[0])
        if version:
            subscriber.update(held, 0)
        before = {name: x.copy() for name, x in held.items()}
        writes = 0

        def failing(self: Any, positions: Any, values: Any, at: int = at) -> None:
            nonlocal writes
            writes += 1
            if writes - 1 == at:
                write(self, positions, np.zeros_like(values))  # in part
                raise error
            write(self, positions, values)

        monkeypatch.setattr(_targets.Target, "write", failing)
        if at < (3 if version == 0 else 4):  # "steps" is 0 before and after version 0
            with pytest.raises(type(error)):
                subscriber.update(held, version)
            assert writes > at
            assert_same(held, before)
        monkeypatch.setattr(_targets.Target, "write", write)
        subscriber.update(held, version)
        assert_same(held, VERSIONS[version])
