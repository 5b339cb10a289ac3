"""Servers that hold only some of the published tensors, under other names, or in part."""

from typing import Any

import gradwire
import numpy as np
import pytest
import torch
from gradwire import WeightPublisher, WeightSubscriber
from weight_versions import VERSIONS, CountingStore, State, assert_same, blank, publish_all


@pytest.fixture
def store() -> CountingStore:
    store = CountingStore()
    publish_all(store, VERSIONS[:4])
    return store


def follow(subscriber: WeightSubscriber, held: Any, wanted: list[State]) -> gradwire.UpdateReport:
    """Go through all versions by deltas."""
    for version, state in enumerate(wanted):
        report = subscriber.update(held, version, strict=True)
        assert report.from_version == (version - 1 if version else None)
        assert_same(held, state)
        assert subscriber.update(held, version, strict=True).bytes == 0
    return report


def test_a_subset_follows_by_deltas(store: CountingStore) -> None:
    wanted = [{"embed": state["embed"]} for state in VERSIONS[:4]]
    with pytest.raises(gradwire.ArgumentError, match=r"'head/ü'.*subset=True.*rename="):
        WeightSubscriber(store).update(blank(wanted[0]))
    report = follow(WeightSubscriber(store, subset=True), blank(wanted[0]), wanted)
    assert report.skipped == ("head/ü", "bias", "steps", "empty")


@pytest.mark.parametrize("version", [1, 2])
def test_a_subset_may_grow(store: CountingStore, version: int) -> None:
    subscriber, held = WeightSubscriber(store, subset=True), blank(VERSIONS[0])
    subscriber.update({"embed": held["embed"]}, 1)
    subscriber.update(held, version)
    assert_same(held, VERSIONS[version])


def test_a_subset_does_not_hide_wrong_names(store: CountingStore) -> None:
    held = blank(VERSIONS[0])
    with pytest.raises(gradwire.ArgumentError, match=r"lacks 'bais'"):
        WeightSubscriber(store, subset=True).update({"embed": held["embed"], "bais": held["bias"]})
    with pytest.raises(gradwire.ArgumentError, match="no tensor would be updated"):
        WeightSubscriber(store, rename=lambda name: None).update(held)
    assert not held["embed"].any()


def without_lora(name: str) -> str | None:
    if ".lora_" in name:
        return None
    return name.removeprefix("base_model.model.").replace(".base_layer", "")


def test_names_are_mapped() -> None:
    store, prefix = CountingStore(), "base_model.model.q"
    states = [
        {f"{prefix}.base_layer.weight": state["embed"], f"{prefix}.lora_A.weight": state["bias"]}
        for state in VERSIONS[:3]
    ]
    publish_all(store, states)
    wanted = [{"module.q.weight": state["embed"]} for state in VERSIONS[:3]]
    report = follow(WeightSubscriber(store, rename=without_lora), blank(wanted[0]), wanted)
    assert report.skipped == (f"{prefix}.lora_A.weight",)


def test_a_module_takes_its_part_of_a_checkpoint() -> None:
    store, trained, served = CountingStore(), torch.nn.Linear(9, 3), torch.nn.Linear(9, 3)
    checkpoint = {"model": trained.state_dict(), "ema": [np.ones(3)], "step": 5}
    WeightPublisher(store).publish(0, checkpoint)
    subscriber = WeightSubscriber(store, subset=True, rename=lambda x: x.removeprefix("model."))
    assert subscriber.update(served, strict=True).skipped == ("ema.0", "step")
    assert torch.equal(served.weight, trained.weight)


@pytest.mark.parametrize("cast", [False, True])
@pytest.mark.parametrize(
    "index", [np.s_[150:], np.s_[:, :32], np.r_[0:50, 100:150], np.s_[7, 3]], ids=str
)
def test_a_slice_follows_by_deltas(store: CountingStore, index: Any, cast: bool) -> None:
    def slices(name: str, shape: tuple[int, ...]) -> Any:
        return index if (name, shape) == ("embed", (300, 64)) else None

    dtype = np.float32 if cast else VERSIONS[0]["embed"].dtype
    wanted = [state | {"embed": np.array(state["embed"][index], dtype)} for state in VERSIONS[:4]]
    held = blank(wanted[0])
    with pytest.raises(gradwire.ArgumentError, match=r"'embed'.*\(300, 64\).*slices="):
        WeightSubscriber(store, cast=cast).update(held)
    subscriber = WeightSubscriber(store, cast=cast, slices=slices)
    follow(subscriber, held, wanted)
    held["embed"][...] += 1
    with pytest.raises(gradwire.ArgumentError, match="'embed' was modified"):
        subscriber.update(held, strict=True)
    subscriber.update(held)
    assert_same(held, wanted[-1])


def test_slices_of_several_tensors_fill_a_fused_one() -> None:
    store, q, k = CountingStore(), torch.randn(8, 4), torch.randn(4, 4)
    WeightPublisher(store).publish(0, {"q": q, "k": k})
    fused = torch.zeros(6, 4)
    subscriber = WeightSubscriber(store, slices=lambda name, shape: np.s_[shape[0] // 2 :])
    subscriber.update({"q": fused[:4], "k": fused[4:]}, strict=True)
    assert torch.equal(fused, torch.cat([q[4:], k[2:]]))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"rename": {"a": "b"}}, "rename must be a function"),
        ({"rename": len}, "rename must return a string or None, got 5 for 'embed'"),
        ({"rename": lambda name: "bias"}, "maps both 'embed' and 'head/ü' to 'bias'"),
        ({"rename": str.upper}, "'embed'.*no tensor named 'EMBED'"),
        ({"slices": lambda name, shape: np.s_[:, :, :2]}, "'embed': slices gave"),
        ({"slices": lambda name, shape: np.s_[:2]}, r"slices selects \(2, 64\) of \(300, 64\)"),
    ],
)
def test_a_wrong_mapping_is_named(store: CountingStore, options: Any, message: str) -> None:
    held = blank(VERSIONS[0])
    with pytest.raises(gradwire.ArgumentError, match=message):
        WeightSubscriber(store, **options).update(held)
    assert_same(held, blank(held))


@pytest.mark.parametrize("strict", [False, True])
def test_the_target_gets_what_slices_selects_now(strict: bool) -> None:
    experts, mine = np.random.default_rng(0).standard_normal((8, 32, 64), np.float32), [0, 1]
    publisher = WeightPublisher(store := CountingStore())
    publisher.publish(1, {"experts": experts})
    subscriber = WeightSubscriber(store, slices=lambda name, shape: mine)
    held = {"experts": np.zeros((2, 32, 64), np.float32)}
    subscriber.update(held, strict=strict)
    mine[:] = [4, 5]
    assert subscriber.update(held, strict=strict).bytes == 0
    np.testing.assert_equal(held["experts"], experts[mine])
    mine[:], experts[:, 0, 0] = [7, 2], 1
    publisher.publish(2, {"experts": experts})
    assert subscriber.update(held, strict=strict).from_version == 1
    np.testing.assert_equal(held["experts"], experts[mine])
