"""Weight synchronisation: versions arrive bit for bit, in whatever holds them."""

from __future__ import annotations

from pathlib import Path

import gradwire
import ml_dtypes
import numpy as np
import pytest
import torch
from weight_versions import VERSIONS, assert_same, blank, make_state, publish_all, step

# --- publishing and following --------------------------------------------------------------------


@pytest.mark.slow
def test_ten_versions_of_a_model_in_training_arrive_bit_for_bit(
    tmp_path: Path, one_thread: None
) -> None:
    torch.manual_seed(1)
    model, served = (
        torch.nn.Sequential(torch.nn.Linear(64, 256), torch.nn.Linear(256, 8)) for _ in "ab"
    )
    served = served.to(torch.bfloat16)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    publisher = gradwire.WeightPublisher(tmp_path / "store", anchor_every=4)
    subscriber = gradwire.WeightSubscriber(tmp_path / "store")
    for version in range(1, 11):
        x = torch.randn(32, 64)
        optimizer.zero_grad()
        (model(x) ** 2).mean().backward()
        optimizer.step()
        weights = {name: w.to(torch.bfloat16) for name, w in model.state_dict().items()}
        sent = publisher.publish(version, weights)
        taken = subscriber.update(served)
        assert (taken.from_version, taken.to_version) == (version - 1 or None, version)
        assert (sent.kind == "anchor") == (version % 4 == 1)
        assert sent.elements == sum(w.numel() for w in weights.values())
        assert taken.bytes <= sent.bytes
        for name, w in served.state_dict().items():
            assert torch.equal(w.view(torch.int16), weights[name].view(torch.int16))
        if version > 1:
            assert sent.changed < sent.elements // 2
            assert taken.bytes < sent.dense_bytes // 4
    assert subscriber.verify() == []


def test_a_report_says_what_changed(tmp_path: Path) -> None:
    first, second = publish_all(tmp_path, VERSIONS[:2])
    elements = sum(x.size for x in VERSIONS[0].values())
    dense = sum(x.nbytes for x in VERSIONS[0].values())
    assert (first.version, first.kind, first.changed, first.elements) == (
        0,
        "anchor",
        elements,
        elements,
    )
    changed = sum(
        np.count_nonzero(
            x.reshape(-1).view(np.uint8).reshape(x.size, -1)
            != VERSIONS[1][name].reshape(-1).view(np.uint8).reshape(x.size, -1)
        )
        if x.itemsize == 1
        else np.count_nonzero(x.view(f"u{x.itemsize}") != VERSIONS[1][name].view(f"u{x.itemsize}"))
        for name, x in VERSIONS[0].items()
    )
    assert (second.version, second.kind, second.changed, second.dense_bytes) == (
        1,
        "delta",
        changed,
        dense,
    )
    assert second.bytes == (tmp_path / "00000001.delta.gw").stat().st_size


def test_version_files_are_archives(tmp_path: Path) -> None:
    publish_all(tmp_path, VERSIONS[:3], anchor_every=2)
    assert_same(gradwire.load(tmp_path / "00000000.anchor.gw"), VERSIONS[0])
    assert_same(gradwire.load(tmp_path / "00000001.delta.gw", reference=VERSIONS[0]), VERSIONS[1])
    assert_same(gradwire.load(tmp_path / "00000002.delta.gw", reference=VERSIONS[1]), VERSIONS[2])
    assert_same(gradwire.load(tmp_path / "00000002.anchor.gw"), VERSIONS[2])


@pytest.mark.parametrize("stride", [1, 2, 3, 7, 11])
def test_a_subscriber_may_skip_versions(tmp_path: Path, stride: int) -> None:
    publish_all(tmp_path, VERSIONS, anchor_every=5)
    subscriber = gradwire.WeightSubscriber(tmp_path, threads=2)
    held = blank(VERSIONS[0])
    for version in range(0, len(VERSIONS), stride):
        report = subscriber.update(held, version)
        assert report.to_version == subscriber.version == version
        assert_same(held, VERSIONS[version])


def test_a_late_subscriber_starts_at_the_newest_anchor(tmp_path: Path) -> None:
    sent = publish_all(tmp_path, VERSIONS[:8], anchor_every=5)
    held = blank(VERSIONS[0])
    report = gradwire.WeightSubscriber(tmp_path).update(held)
    assert_same(held, VERSIONS[7])
    anchor = (tmp_path / "00000005.anchor.gw").stat().st_size
    assert report == gradwire.UpdateReport(None, 7, anchor + sent[6].bytes + sent[7].bytes)


def test_followers_never_fetch_anchors(tmp_path: Path) -> None:
    publisher = gradwire.WeightPublisher(tmp_path, anchor_every=2)
    subscriber = gradwire.WeightSubscriber(tmp_path)
    held = blank(VERSIONS[0])
    for version, state in enumerate(VERSIONS[:6]):
        publisher.publish(version, state)
        report = subscriber.update(held)
        assert report.from_version == (version - 1 if version else None)


def test_many_deltas_that_take_more_than_an_anchor_are_left(tmp_path: Path) -> None:
    states = [make_state()]
    for seed in range(6):
        states.append(step(states[-1], seed, share=0.4))
    publish_all(tmp_path, states, anchor_every=6)
    subscriber = gradwire.WeightSubscriber(tmp_path)
    held = blank(states[0])
    subscriber.update(held, 0)
    report = subscriber.update(held)
    assert report.from_version is None
    assert report.bytes == (tmp_path / "00000006.anchor.gw").stat().st_size
    assert_same(held, states[6])


def test_an_older_version_can_be_gone_back_to(tmp_path: Path) -> None:
    publish_all(tmp_path, VERSIONS[:6], anchor_every=3)
    subscriber = gradwire.WeightSubscriber(tmp_path)
    held = blank(VERSIONS[0])
    for version in (5, 1, 4, 3):
        subscriber.update(held, version)
        assert_same(held, VERSIONS[version])


def test_checkout_gives_any_version_in_arrays_of_its_own(tmp_path: Path) -> None:
    publish_all(tmp_path, VERSIONS[:6], anchor_every=4)
    subscriber = gradwire.WeightSubscriber(tmp_path)
    for version, state in enumerate(VERSIONS[:6]):
        assert_same(subscriber.checkout(version), state)
    assert_same(subscriber.checkout(), VERSIONS[5])
    assert subscriber.version is None


def test_the_newest_version_can_be_polled(tmp_path: Path) -> None:
    subscriber = gradwire.WeightSubscriber(tmp_path / "later")
    assert subscriber.newest() is None
    publish_all(tmp_path / "later", VERSIONS[:2], first=41)
    assert subscriber.newest() == 42


def test_what_is_there_already_is_not_read_again(tmp_path: Path) -> None:
    publish_all(tmp_path, VERSIONS[:2])
    subscriber = gradwire.WeightSubscriber(tmp_path)
    held = blank(VERSIONS[0])
    subscriber.update(held)
    assert subscriber.update(held) == gradwire.UpdateReport(1, 1, 0)


def test_a_publisher_that_restarts_goes_on_with_deltas(tmp_path: Path) -> None:
    for version, state in enumerate(VERSIONS):
        report = gradwire.WeightPublisher(tmp_path, anchor_every=4).publish(version, state)
        assert report.kind == ("delta" if version % 4 else "anchor")
        assert (tmp_path / f"{version:08d}.delta.gw").exists() == (version > 0)
    held = blank(VERSIONS[0])
    gradwire.WeightSubscriber(tmp_path).update(held)
    assert_same(held, VERSIONS[-1])


def test_names_shapes_and_dtypes_may_change(tmp_path: Path) -> None:
    former = make_state()
    other = step(former, 5)
    other["bias"] = other["bias"][:50].copy()
    other["head/ü"] = other["head/ü"].astype(np.float32)
    other["new"] = other.pop("embed")
    last = step(other, 6)
    publish_all(tmp_path, [former, other, last])
    subscriber = gradwire.WeightSubscriber(tmp_path)
    held = blank(former)
    subscriber.update(held, 0)
    with pytest.raises(gradwire.ArgumentError, match=r"'head/ü'.*dtype|'bias'.*shape|'new'"):
        subscriber.update(held)
    assert_same(held, former)
    grown = {**blank(other), "embed": held["embed"]}
    subscriber.update(grown)
    assert_same(grown, last)
    assert_same(grown, {"embed": former["embed"]})  # is left alone
    assert_same(subscriber.checkout(1), other)


def test_every_bit_counts(tmp_path: Path) -> None:
    bits = np.arange(2**16, dtype=np.uint16)
    rng = np.random.default_rng(3)
    states = [{"all": bits.view(ml_dtypes.bfloat16)}]
    for _ in range(3):  # signs of zeros, NaN payloads
        now = states[-1]["all"].view(np.uint16).copy()
        now[rng.choice(now.size, 2000, replace=False)] ^= rng.choice(
            [1, 0x8000, 0x40], 2000
        ).astype(np.uint16)
        now[[0, 0x8000]] = now[[0x8000, 0]]
        states.append({"all": now.view(ml_dtypes.bfloat16)})
    publish_all(tmp_path, states)
    held = {"all": torch.zeros(2**16, dtype=torch.bfloat16)}
    subscriber = gradwire.WeightSubscriber(tmp_path)
    for version, state in enumerate(states):
        subscriber.update(held, version)
        assert held["all"].view(torch.int16).numpy().tobytes() == state["all"].tobytes()


@pytest.mark.parametrize(
    "dtype", ["float16", "float64", "float8_e4m3fn", "float8_e5m2", "int8", "bool"]
)
def test_any_dtype_goes(tmp_path: Path, dtype: str) -> None:
    rng = np.random.default_rng(4)
    made = torch.from_numpy(rng.normal(0, 2, (50, 20))).to(getattr(torch, dtype))
    other = made.clone()
    other[3:5] = made[7:9]
    publish_all(tmp_path, [{"x": made}, {"x": other}])
    held = {"x": torch.zeros_like(made)}
    subscriber = gradwire.WeightSubscriber(tmp_path)
    for version, wanted in enumerate([made, other]):
        subscriber.update(held, version)
        assert bytes(held["x"].untyped_storage()) == bytes(wanted.untyped_storage())


# --- what is updated -----------------------------------------------------------------------------


def test_views_transposes_and_tied_weights_are_updated_in_place(tmp_path: Path) -> None:
    def made(seed: int) -> dict[str, torch.Tensor]:
        weight = torch.from_numpy(make_state()["embed"].astype(np.float32))
        weight[seed : seed + 3] += 0.25
        return {"tied": weight, "also": weight, "across": weight.t(), "rows": weight[10:20]}

    publish_all(tmp_path, [made(0), made(9), made(12)])
    base = torch.zeros(300, 64)
    held = {"tied": base, "also": base, "across": torch.zeros(300, 64).t(), "rows": base[10:20]}
    subscriber = gradwire.WeightSubscriber(tmp_path)
    for version, seed in enumerate([0, 9, 12]):
        report = subscriber.update(held, version)
        assert report.from_version == (version - 1 if version else None)
        for name, wanted in made(seed).items():
            assert torch.equal(held[name], wanted), name
    assert held["tied"] is base


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
def test_gpu_tensors_are_published_and_updated(tmp_path: Path) -> None:
    names = ("embed", "bias")
    states = [
        {name: torch.from_numpy(state[name].astype(np.float32)).cuda() for name in names}
        for state in VERSIONS[:4]
    ]
    publish_all(tmp_path, states)
    held = {name: torch.zeros_like(x) for name, x in states[0].items()}
    subscriber = gradwire.WeightSubscriber(tmp_path)
    for version, state in enumerate(states):
        subscriber.update(held, version)
        for name, x in state.items():
            assert torch.equal(held[name], x)


@pytest.mark.slow
def test_a_module_can_be_published(tmp_path: Path) -> None:
    model = torch.nn.Linear(20, 10)
    gradwire.WeightPublisher(tmp_path).publish(0, model)
    other = torch.nn.Linear(20, 10)
    gradwire.WeightSubscriber(tmp_path).update(other)
    assert torch.equal(other.weight, model.weight)
