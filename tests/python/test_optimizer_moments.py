"""Lossy compression recognizes an optimizer's moments by their values, whatever their names."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import gradwire
import numpy as np
import pytest
from cli_testing import model, run

State = dict[str, np.ndarray]


def checkpoint(seed: int) -> State:
    random = np.random.default_rng(seed)
    scales = np.exp(random.normal(size=(96, 1)) + random.normal(size=(1, 96)))
    state = {
        "w": random.normal(size=(96, 96)),
        "m": scales * random.normal(size=(96, 96)),
        "v": scales**2,
    }
    return {name: values.astype("f4") for name, values in state.items()}


def saved(**options: Any) -> State:
    gradwire.save(checkpoint(1), "c.gw", **options)
    return gradwire.load("c.gw", reference=options.get("reference"))


def compressed(*flags: object) -> State:
    Path("c.safetensors").write_bytes(model(checkpoint(1)))
    run("compress", "c.safetensors", "-o", "c.gw", *flags)
    return gradwire.load("c.gw")


def published() -> State:
    publisher = gradwire.WeightPublisher("store", method="delta_dnn(error=0.01)")
    for version in range(2):
        publisher.publish(version, checkpoint(version))
    target = checkpoint(2)
    gradwire.WeightSubscriber("store").update(target)
    return target


def changed(found: State) -> set[str]:
    return {name for name, x in checkpoint(1).items() if not np.array_equal(x, found[name])}


@pytest.fixture(autouse=True)
def in_scratch_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    "restore",
    [
        lambda: saved(method="topk"),
        lambda: saved(max_error=0.01),
        lambda: saved(budget=75_000),
        lambda: saved(method="delta_dnn(error=0.01)", reference=checkpoint(0)),
        lambda: gradwire.decompress_batch(gradwire.compress_batch(checkpoint(1), method="qsgd")),
        lambda: compressed("--method", "topk"),
        lambda: compressed("--max-error", 0.01),
        lambda: compressed("--budget", 75_000),
        published,
    ],
)
def test_only_the_weights_change(restore: Callable[[], State]) -> None:
    assert changed(restore()) == {"w"}


def test_the_user_may_overrule_it() -> None:
    assert changed(compressed("--method", "topk", "--all-tensors")) == {"w", "m", "v"}
    assert changed(saved(method="topk", exact={"m": False})) == {"w", "m"}
    assert changed(saved(method="topk", exact=lambda name: name == "w")) == {"m", "v"}


def test_a_limit_for_a_single_array_applies_whatever_its_values() -> None:
    values = checkpoint(1)["v"]
    np.save("v.npy", values)
    run("compress", "v.npy", "--max-error", 0.1, "-o", "command.gw")
    gradwire.save(values, "python.gw", max_error=0.1)
    for path in ("command.gw", "python.gw"):
        assert not np.array_equal(gradwire.load(path)["data"], values)
