"""Lossy methods and casts destroy nothing that they were not asked to."""

from collections import UserDict
from pathlib import Path
from typing import Any

import gradwire
import ml_dtypes
import numpy as np
import pytest
import torch
from cli_testing import run
from gradwire import WeightPublisher, WeightSubscriber
from weight_versions import CountingStore, State

BOUNDED = "delta_dnn(error=1e-3)"
WEIGHTS = {"mlp.weight": (64, 64), "upscale.weight": (64, 64), "optimal.weight": (64, 64)}
SPARED = {
    "mlp.weight_scale_inv": (64, 64),
    "mlp.scales": (64, 64),
    "mlp.weight.absmax": (64, 64),
    "optimizer.anything": (64, 64),
    "state.3.sum": (64, 64),
    "mlp.weight.exp_avg_sq": (64, 64),
    "gate.weight": (8, 64),
    "norm.running_var": (4096,),
    "per_channel": (4096, 1),
}


def state(seed: int) -> State:
    rng = np.random.default_rng(seed)
    shapes = WEIGHTS | SPARED
    return {name: rng.normal(0, 1e-3, shape).astype(np.float32) for name, shape in shapes.items()}


def through_lossy_file(**options: Any) -> State:
    return gradwire.decompress_batch(gradwire.compress_batch(state(1), method="topk", **options))


def through_delta(**options: Any) -> State:
    frame = gradwire.compress_batch(state(1), reference=state(0), method=BOUNDED, **options)
    return gradwire.decompress_batch(frame, reference=state(0))


def through_store(**options: Any) -> State:
    store = CountingStore()
    publisher = WeightPublisher(store, method=BOUNDED, **options)
    for version in range(2):
        publisher.publish(version, state(version))
    return WeightSubscriber(store).checkout()


def exact_names(found: State, given: State) -> set[str]:
    return {name for name, x in given.items() if found[name].tobytes() == x.tobytes()}


@pytest.mark.parametrize("through", [through_lossy_file, through_delta, through_store])
def test_small_tensors_scales_and_optimizer_state_stay_exact(through: Any) -> None:
    assert exact_names(through(), state(1)) == set(SPARED)
    chosen = through(exact=lambda name: name == "mlp.weight")
    # topk leaves 1-D tensors lossless by itself.
    assert exact_names(chosen, state(1)) - {"norm.running_var"} == {"mlp.weight"}


@pytest.mark.slow
def test_an_optimizer_survives_a_lossy_checkpoint(tmp_path: Path) -> None:
    model = torch.nn.Linear(64, 64)
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.randn(4, 64)).sum().backward()
    optimizer.step()
    checkpoint = {"net": model.state_dict(), "adam": optimizer.state_dict()}
    gradwire.save(checkpoint, tmp_path / "x.gw", method="qsgd")
    loaded = gradwire.load(tmp_path / "x.gw", framework="torch")
    torch.testing.assert_close(loaded["adam"], checkpoint["adam"], rtol=0, atol=0)
    assert not torch.equal(loaded["net"]["weight"], model.weight)


def entangled_state() -> dict[str, torch.Tensor]:
    """The names of the tensors that may change start with "lossy"."""
    torch.manual_seed(0)
    master, matrix, tied, whole = (torch.randn(80, 80) for _ in range(4))
    found = {"model": master, "optimizer.master": master, "encoder": matrix, "decoder": matrix.T}
    found |= {"lossy_embed": tied, "lossy_head": tied, "whole": whole, "rows": whole[:60]}
    found |= dict(zip(("lossy_q", "lossy_k"), torch.randn(80, 160).chunk(2, dim=1), strict=True))
    found |= {"expanded": torch.randn(80).expand(80, 80), "stepped": torch.randn(80, 160)[:, ::2]}
    found |= {"windows": torch.randn(240).unfold(0, 80, 2), "runs": torch.randn(900, 9)[:, :7]}
    found |= {"lossy_runs": torch.randn(900, 9)[:, :8], "lossy_transposed": torch.randn(2, 4000).T}
    found |= {"tiny": torch.randn(30, 30), "vector": torch.randn(5000)}
    layers = {"mlx": ("weight", "biases"), "hqq": ("W_q", "zero"), "new": ("codes", "anything")}
    for layer, (packed, offsets) in layers.items():
        found[f"{layer}.{packed}"] = torch.zeros(80, 160, dtype=torch.uint8)
        found[f"{layer}.{offsets}"] = torch.randn(80, 80)
    return found | {"svd.wscales": torch.randn(80, 80), "svd.wzeros": torch.randn(80, 80)}


def changed_by(path: str, given: dict[str, torch.Tensor], exact: dict[str, bool]) -> set[str]:
    """Send a state through one of the lossy paths, in the current folder."""
    if path.startswith("--"):
        torch.save(given, "m.pt")
        flags = [f"--{'exact' if is_exact else 'lossy'}={key}" for key, is_exact in exact.items()]
        run("compress", "-f", *path.split(), *flags, "m.pt")
        run("decompress", "-qf", "m.pt.gw", "-o", "back.pt")
        found = gradwire.load("m.pt.gw", framework="torch")
        torch.testing.assert_close(found, torch.load("back.pt"), rtol=0, atol=0)
    elif path == "store":
        publisher = WeightPublisher(store := CountingStore(), method=BOUNDED, exact=exact)
        publisher.publish(
            0, {n: x * 1.01 if x.is_floating_point() else x for n, x in given.items()}
        )
        publisher.publish(1, given)
        found = WeightSubscriber(store).checkout(framework="torch")
    else:
        value = {"method": "qsgd", "max_error": 0.3}[path]
        gradwire.save(given, "m.gw", exact=exact, **{path: value})
        found = gradwire.load("m.gw", framework="torch")
    return {name for name, x in given.items() if not torch.equal(found[name], x)}


@pytest.mark.slow
@pytest.mark.parametrize(
    "path", ["method", "max_error", "store", "--method qsgd", "--max-error 0.3"]
)
def test_every_path_spares_the_same_tensors_and_takes_exceptions(
    path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    given = entangled_state()
    assert changed_by(path, given, {}) == {name for name in given if name.startswith("lossy")}
    exceptions = {"*_head": True, "svd.*": False, "svd.wzeros": True, "model": False}
    changed = {"lossy_q", "lossy_k", "lossy_runs", "lossy_transposed", "svd.wscales"}
    assert changed_by(path, given, exceptions) == changed


@pytest.mark.parametrize("mapping", [dict, UserDict])
def test_strided_arrays_are_spared_unless_asked_for(mapping: Any) -> None:
    wide = np.random.default_rng(0).standard_normal((3, 80, 160), np.float32)
    given = {"stepped": wide[0, :, ::2], "repeated": np.broadcast_to(wide[1, 0], (80, 160))}
    given["reversed"] = wide[2, ::-1, ::-1]
    for exact, expected in (None, {"stepped", "repeated"}), ({"stepped": False}, {"repeated"}):
        frame = gradwire.compress_batch(mapping(given), method="qsgd", exact=exact)
        assert exact_names(gradwire.decompress_batch(frame), given) == expected


def test_a_pattern_that_matches_nothing_is_refused(tmp_path: Path) -> None:
    with pytest.raises(gradwire.ArgumentError, match="'haed' matches no tensor"):
        through_lossy_file(exact={"haed": True})
    np.savez(path := tmp_path / "m.npz", **state(0))
    for source in (path, "-"):
        flags = ["--method=topk", "--exact=haed", "-o", tmp_path / "m.gw"]
        run("compress", source, *flags, stdin=path.read_bytes(), code=1, warns="matches no tensor")
    assert not (tmp_path / "m.gw").exists()


def test_a_cast_accepts_learned_scales_and_takes_exceptions() -> None:
    tiny = np.full(96, 1e-6, np.float32)
    store, given = CountingStore(), {"block.layer_scale": tiny}
    WeightPublisher(store, dtype="f16").publish(0, given)
    given["mlp.weight"] = np.zeros((8, 8), np.int8)
    with pytest.raises(gradwire.ArgumentError, match="exact="):
        WeightPublisher(store, dtype="f16").publish(1, given)
    for version, (is_exact, dtype) in enumerate([(False, np.float16), (True, np.float32)], 1):
        WeightPublisher(store, dtype="f16", exact={"*_scale": is_exact}).publish(version, given)
        assert WeightSubscriber(store).checkout()["block.layer_scale"].dtype == dtype
    held = given | {"block.layer_scale": np.zeros(96, np.float16)}
    WeightSubscriber(store, cast=True, exact={"*_scale": False}).update(held)
    np.testing.assert_equal(held["block.layer_scale"], tiny.astype(np.float16))


def test_what_is_asked_for_by_itself_is_coded(tmp_path: Path) -> None:
    given = {"data": state(0)["gate.weight"]}
    gradwire.save(given["data"], tmp_path / "x.gw", method="topk")
    assert exact_names(gradwire.load(tmp_path / "x.gw"), given) == set()
    frame = gradwire.compress_batch(state(0), method="topk(dense_vectors=false)")
    by_name = {name for name, shape in SPARED.items() if shape == (64, 64)}
    assert exact_names(gradwire.decompress_batch(frame), state(0)) == by_name


def test_a_wrong_exact_is_refused() -> None:
    with pytest.raises(gradwire.ArgumentError, match="exact must be a function"):
        WeightPublisher(CountingStore(), exact=["w"])


@pytest.mark.parametrize(
    ("name", "value", "dtype"),
    [
        ("w", np.float32(70_000), np.float16),
        ("w", ml_dtypes.bfloat16(-1e9), np.float16),
        ("w", np.float64(1e300), ml_dtypes.bfloat16),
        ("w", np.float64(1e39), np.float32),
        ("weight_scale", np.float32(1e-7), np.float16),
        ("state.0.exp_avg_sq", np.float32(1e-10), np.float16),
    ],
)
def test_a_cast_out_of_range_is_refused(name: str, value: Any, dtype: Any) -> None:
    store, x = CountingStore(), np.ones(100_000, value.dtype)
    x[-1] = value
    refused = pytest.raises(gradwire.ArgumentError, match=f"'{name}': .* is out of range for")
    with refused:
        WeightPublisher(store, dtype=dtype).publish(0, {name: x})
    assert WeightSubscriber(store).newest() is None
    WeightPublisher(store).publish(0, {name: x})
    held = {name: np.zeros(x.shape, dtype)}
    with refused:
        WeightSubscriber(store, cast=True).update(held)
    assert not held[name].any()


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16])
def test_a_cast_keeps_infinities_masks_and_ordinary_rounding(dtype: torch.dtype) -> None:
    mask = torch.finfo(torch.float32).min
    given = {
        "w": torch.tensor([torch.inf, -torch.inf, mask, 65_519, 1e-10, 0.1]),
        "scale": torch.tensor([0, 1e-44, 1e-4, 0.3, torch.inf]),
    }
    store = CountingStore()
    WeightPublisher(store, dtype=dtype).publish(0, given)
    found = WeightSubscriber(store).checkout(framework="torch")
    assert all(torch.equal(found[name], x.to(dtype)) for name, x in given.items())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("value", [-torch.inf, torch.nan])
def test_a_models_tensors_with_nan_or_infinity_stay_exact(dtype, value, tmp_path):
    weight = torch.randn(90, 90, generator=torch.Generator().manual_seed(0)).to(dtype)
    mask = weight.clone()
    mask[-1, -1] = value
    torch.save(state := {"weight": weight, "mask": mask, "tied": mask}, path := tmp_path / "m.pt")
    run("compress", path, "--method=qsgd(nan=refuse)", code=1, warns="element 8099")
    assert b"kept 2 tensors exact" in run("compress", path, "--method=qsgd").stdout
    gradwire.save(state, tmp_path / "saved.gw", method="qsgd")
    for name in ("m.pt.gw", "saved.gw"):
        found = gradwire.load(tmp_path / name, framework="torch")
        exact = [
            k for k, x in state.items() if found[k].view(torch.uint8).equal(x.view(torch.uint8))
        ]
        assert exact == ["mask", "tied"]
