"""Publishers and subscribers free files as they read them, and lose nothing by it."""

import sys
from pathlib import Path

import gradwire
import numpy as np
import pytest
from gradwire import WeightPublisher, WeightSubscriber
from weight_versions import State, assert_same, blank

from testbed import weight_memory


def large(version: int) -> State:
    """Tensors of several blocks. One changes sparsely, one throughout, and a tie comes and goes."""
    rng = np.random.default_rng(0)
    embed, dense = rng.normal(0, 0.02, (2, 700, 500)).astype(np.float32)
    embed[version::50] += 0.01
    head = embed + np.float32(1) * (np.arange(500) == 3) if version == 2 else embed
    return {"embed": embed, "dense": dense * np.float32(1 + version / 1024), "head": head}


@pytest.mark.slow
@pytest.mark.parametrize(("method", "error"), [("lossless", 0), ("delta_dnn(error=1e-5)", 1e-5)])
@pytest.mark.parametrize("restarts", [False, True])
def test_large_versions_arrive(tmp_path: Path, method: str, error: float, restarts: bool) -> None:
    options = {"method": method, "anchor_every": 3, "threads": 2}
    publisher, follower = WeightPublisher(tmp_path, **options), WeightSubscriber(tmp_path)
    held = blank(large(0))
    for version in range(5):
        if restarts:
            publisher = WeightPublisher(tmp_path, **options)
        assert publisher.publish(version, large(version)).kind == (
            "delta" if version % 3 else "anchor"
        )
        assert follower.update(held, strict=True).unreadable == ()
        for name, x in large(version).items():
            assert np.abs(held[name] - x).max() <= error
        late = blank(held)
        if version == 1:
            late["head"] = late["embed"]
        assert WeightSubscriber(tmp_path).update(late).unreadable == ()
        assert_same(late, held)
        assert_same(follower.checkout(), held)
    assert follower.verify() == []


def test_an_anchor_is_what_compress_batch_writes(tmp_path: Path) -> None:
    state = large(0)
    WeightPublisher(tmp_path).publish(0, state)
    assert (tmp_path / "00000000.anchor.gw").read_bytes() == gradwire.compress_batch(state)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.exhaustive
def test_peak_memory_is_bounded(tmp_path: Path) -> None:
    # The model, 0.68 of it compressed, and a few tensors or pieces of up to 32 MiB. Another copy,
    # compressed or not, would exceed the bound.
    for peak in weight_memory.peaks(tmp_path, weight_memory.Size(400, 0.05, "bf16")):
        assert peak.multiple <= 2.2, peak
