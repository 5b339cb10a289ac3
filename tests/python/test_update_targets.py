"""An update reaches what the target computes with, wholly or not at all."""

import types
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import gradwire
import numpy as np
import pytest
import torch
from gradwire import WeightPublisher, WeightSubscriber
from gradwire._tensors import targets as _targets
from ranks import run_ranks
from weight_versions import VERSIONS, CountingStore, assert_same, blank, publish_all

Update = Callable[[Any, Any], None]
X = torch.ones(2, 16)


def by_apply(new: Any, target: Any) -> None:
    gradwire.apply_batch(gradwire.compress_batch(new), target)


def by_store(new: Any, target: Any) -> None:
    store = CountingStore()
    WeightPublisher(store).publish(1, new)
    WeightSubscriber(store).update(target, strict=True)


each_update = pytest.mark.parametrize("update", [by_apply, by_store])


def network(seed: int) -> torch.nn.Module:
    torch.manual_seed(seed)
    return torch.nn.Sequential(torch.nn.Linear(16, 64), torch.nn.ReLU(), torch.nn.Linear(64, 4))


def copying(model: torch.nn.Module, *, cached: bool = False) -> torch.nn.Module:
    copies: dict[str, torch.Tensor] = {}

    def copy_out(module: Any, state: dict[str, torch.Tensor], *_: Any) -> None:
        for name, x in state.items():
            state[name] = copies.setdefault(name, x.clone()).copy_(x) if cached else x.clone()

    model.register_state_dict_post_hook(copy_out)
    return model


class Scaled(torch.nn.Linear):
    def __init__(self, scale: float, wrap: Callable[[float], Any]) -> None:
        super().__init__(16, 4)
        self.scale, self.wrap = scale, wrap

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x) * self.scale

    def get_extra_state(self) -> Any:
        return self.wrap(self.scale)

    def set_extra_state(self, state: Any) -> None:
        if float(state) < 0:
            raise ValueError("a negative scale")
        self.scale = float(state)


@each_update
@pytest.mark.parametrize("cached", [False, True])
def test_a_module_whose_state_dict_copies_is_updated(update: Update, cached: bool) -> None:
    target = copying(network(1), cached=cached)
    update(network(0), target)
    assert torch.equal(target(X), network(0)(X))


def test_a_module_whose_state_dict_copies_follows_by_deltas() -> None:
    store, trained, served = CountingStore(), network(0), copying(network(1))
    publisher, subscriber = WeightPublisher(store), WeightSubscriber(store)
    for version, base in enumerate([None, 0, 1]):
        trained.state_dict()["0.weight"][version] += 1
        publisher.publish(version, trained)
        assert subscriber.update(served, strict=True).from_version == base
        assert torch.equal(served(X), trained(X))


@each_update
@pytest.mark.parametrize("wrap", [torch.tensor, np.array, float, str])
def test_extra_state_is_updated(update: Update, wrap: Any) -> None:
    new, target = Scaled(7.0, wrap), Scaled(1.0, wrap)
    update(new, target)
    assert torch.equal(target(X), new(X))


@each_update
@pytest.mark.parametrize("wrap", [torch.tensor, str])
def test_a_load_that_fails_is_undone(update: Update, wrap: Any) -> None:
    target = Scaled(1.0, wrap)
    before = target(X)
    with pytest.raises(gradwire.ArgumentError, match=r"load_state_dict.*a negative scale"):
        update(Scaled(-7.0, wrap), target)
    assert torch.equal(target(X), before)


@each_update
def test_a_load_that_ignores_values_is_refused_and_undone(update: Update) -> None:
    target = Scaled(1.0, torch.tensor)
    target.set_extra_state = lambda state: None
    before = target(X)
    with pytest.raises(gradwire.ArgumentError, match=r"'_extra_state'.*other values after"):
        update(Scaled(7.0, torch.tensor), target)
    assert torch.equal(target(X), before)


@each_update
def test_an_object_without_load_state_dict_has_to_return_its_own_tensors(update: Update) -> None:
    held = blank(VERSIONS[0])
    with pytest.raises(gradwire.ArgumentError, match="no load_state_dict"):
        update(VERSIONS[0], types.SimpleNamespace(state_dict=lambda: blank(held)))
    update(VERSIONS[0], types.SimpleNamespace(state_dict=lambda: dict(held)))
    assert_same(held, VERSIONS[0])


@each_update
def test_a_mapping_that_loads_on_access_is_refused(update: Update, tmp_path: Path) -> None:
    np.savez(tmp_path / "x.npz", w=np.zeros(9))
    with np.load(tmp_path / "x.npz") as held:
        for new, target in (({"w": np.ones(9)}, held), ({"a": {"w": np.ones(9)}}, {"a": held})):
            with pytest.raises(gradwire.ArgumentError, match=r"'w'.*a copy on each access"):
                update(new, target)


@each_update
def test_values_that_the_target_cannot_take_stop_the_update(update: Update) -> None:
    w = np.zeros(9)
    with pytest.raises(gradwire.ArgumentError, match="mutable mapping"):
        update({"a": {"w": w + 1, "lr": 2.0}}, {"a": types.MappingProxyType({"w": w, "lr": 1.0})})
    assert not w.any()


def follow_with_fsdp(rank: int, world: int) -> bool:
    from torch.distributed.fsdp import FullyShardedDataParallel

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        served = FullyShardedDataParallel(network(9), device_id=torch.device("cpu"))
        store = CountingStore()
        publisher, subscriber = WeightPublisher(store), WeightSubscriber(store)
        results = []
        for version in range(2):
            publisher.publish(version, network(version))
            subscriber.update(served, strict=True)
            assert subscriber.update(served, strict=True).bytes == 0
            with torch.no_grad():
                results.append(torch.equal(served(X), network(version)(X)))
    return all(results)


@pytest.mark.slow
def test_an_fsdp1_model_is_updated_on_all_ranks() -> None:
    assert run_ranks(follow_with_fsdp, 2) == [True, True]


def failing_writes(monkeypatch: Any, failing: Callable[[int], bool]) -> None:
    write, count = _targets.Target.write, iter(range(100))

    def maybe_write(*arguments: Any) -> None:
        if failing(next(count)):
            raise MemoryError
        write(*arguments)

    monkeypatch.setattr(_targets.Target, "write", maybe_write)


@pytest.mark.parametrize("at", range(4))
def test_apply_batch_may_fail_at_every_write(monkeypatch: Any, at: int) -> None:
    held = {name: x.copy() for name, x in VERSIONS[0].items()}
    failing_writes(monkeypatch, lambda count: count == at)
    with pytest.raises(MemoryError):
        gradwire.apply_batch(gradwire.compress_batch(VERSIONS[1], reference=held), held)
    assert_same(held, VERSIONS[0])


def test_a_write_that_cannot_be_undone_is_reported(monkeypatch: Any) -> None:
    failing_writes(monkeypatch, lambda count: count > 0)
    with pytest.raises(gradwire.GradwireError, match=r"'head/ü', 'bias' could not be written back"):
        by_apply(VERSIONS[0], blank(VERSIONS[0]))


@pytest.mark.parametrize(
    "state",
    [{}, {"model": {}, "step": 3}, torch.nn.ReLU()],
    ids=["flat", "nested", "module"],
)
def test_a_state_without_weights_is_not_published(state: Any) -> None:
    store = CountingStore()
    publisher = WeightPublisher(store)
    publisher.publish(1, VERSIONS[0])
    with pytest.raises(gradwire.ArgumentError, match="no weights"):
        publisher.publish(2, state)
    assert WeightSubscriber(store).newest() == 1
    assert publisher.publish(2, VERSIONS[1]).kind == "delta"


def test_an_empty_version_or_archive_is_not_applied(monkeypatch: Any) -> None:
    store = CountingStore()
    monkeypatch.setattr(WeightPublisher, "_tensors", lambda self, state: state)  # as it once was
    publish_all(store, [VERSIONS[0], {}])
    subscriber, held = WeightSubscriber(store), blank(VERSIONS[0])
    subscriber.update(held, 0)
    with pytest.raises(gradwire.ArgumentError, match="no tensor would be updated"):
        subscriber.update(held)
    assert (subscriber.version, subscriber.checkout()) == (0, {})
    with pytest.raises(gradwire.ArgumentError, match="holds no tensors"):
        by_apply({}, held)


@pytest.mark.parametrize("nested", [False, True])
def test_tensors_that_the_version_lacks_are_reported_or_refused(nested: bool) -> None:
    store = CountingStore()
    publish_all(store, VERSIONS[:1])
    extra = {"more": {"w": np.zeros(3)}} if nested else {"more.w": np.zeros(3)}
    subscriber, held = WeightSubscriber(store), blank(VERSIONS[0]) | extra
    with pytest.raises(gradwire.ArgumentError, match=r"lacks 'more\.w'"):
        WeightSubscriber(store, subset=True).update(held)
    assert not held["embed"].any()
    for _ in range(2):  # the second time, the target is up to date
        with pytest.warns(UserWarning, match=r"lacks 'more\.w'"):
            assert subscriber.update(held, strict=True).missing == ("more.w",)
        assert subscriber.update(held).missing == ("more.w",)


def test_views_of_updated_tensors_are_not_missing() -> None:
    w = torch.zeros(8, 4)
    held = {"embed": w, "head": w, "across": w.T, "rows": w[2:5], "none": torch.zeros(0)}
    by_store({"embed": w + 1}, held)
    assert all(x.eq(1).all() for x in held.values())
    with pytest.warns(UserWarning, match="lacks 'embed'"):
        by_store({"even": w[:, ::2]}, {"even": w[:, ::2], "embed": w})


def test_files_that_were_passed_over_are_reported() -> None:
    store = CountingStore()
    publish_all(store, VERSIONS[:3], anchor_every=2)
    del store.files["00000002.anchor.gw"]
    assert WeightSubscriber(store).update(blank(VERSIONS[0])).unreadable == ("00000002.anchor.gw",)


def test_versions_that_cannot_be_removed_are_a_warning() -> None:
    class Keeping(CountingStore):
        def remove(self, name: str) -> None:
            if name.endswith(".gw"):
                raise PermissionError("read-only history")
            super().remove(name)

    store = Keeping()
    with pytest.warns(UserWarning, match="could not be removed: read-only history"):
        publish_all(store, VERSIONS[:2], anchor_every=1, keep=1)
    assert_same(WeightSubscriber(store).checkout(), VERSIONS[1])


def test_a_tensor_that_the_structure_does_not_list_is_loaded(tmp_path: Path) -> None:
    gradwire.save({"model": {"w": np.ones(3)}}, tmp_path / "x.gw")
    with gradwire.open(tmp_path / "x.gw") as file:
        frame = gradwire.compress_batch({**file, "added": np.ones(2)})
    assert list(gradwire.decompress_batch(frame)) == ["model", "added"]
