"""Every entry point takes what PyTorch gives: nesting, strides, dtypes, ties and devices."""

import copy
import math
from collections import Counter
from collections.abc import Mapping
from types import MappingProxyType

import accelerator
import gradwire
import numpy as np
import pytest
import torch
from cli_testing import entry, run, safetensors
from gradwire import WeightPublisher, WeightSubscriber, compress_batch
from safetensors.torch import load_file
from weight_versions import CountingStore


def weights(step=0):
    x = torch.randn(32, 64, generator=torch.Generator().manual_seed(0))
    x[::8, ::4] += step / 8
    return x


def same(a, b):
    return gradwire.compress(a, method="none") == gradwire.compress(b, method="none")


def by_apply(old, new, target):
    gradwire.apply_batch(compress_batch(new, reference=old), target)


def by_store(old, new, target):
    store = CountingStore()
    publisher, subscriber = WeightPublisher(store), WeightSubscriber(store)
    for version, state in enumerate([old, new]):
        publisher.publish(version, state)
        subscriber.update(target, strict=True)
    assert subscriber.update(target, strict=True).bytes == 0
    assert subscriber.verify() == []


each_update = pytest.mark.parametrize("update", [by_apply, by_store])


def check_entry_points(old, new, place, folder):
    """``place`` copies a tensor to the kind of memory under test."""
    frame, delta = gradwire.compress(new), gradwire.compress(place(new), reference=place(old))
    assert gradwire.compress(place(new)) == gradwire.Compressor().compress(place(new)) == frame
    assert same(gradwire.decompress(delta, reference=place(old), framework="torch"), new)
    assert same(gradwire.decompress(frame, out=place(old)), new)
    assert same(gradwire.Decompressor().decompress(frame, out=place(old)), new)
    assert same(gradwire.apply(delta, place(old)), new)
    for update in (by_apply, by_store):
        target = {"w": place(old)}
        update({"w": place(old)}, {"w": place(new)}, target)
        assert same(target["w"], new)
    gradwire.save({"w": place(new)}, folder / "x.gw")
    assert same(gradwire.load(folder / "x.gw")["w"], new)
    loaded = gradwire.load(folder / "x.gw", framework="torch")["w"]
    with gradwire.open(folder / "x.gw", framework="torch") as file:
        assert loaded.dtype == file["w"][...].dtype == new.dtype
        assert same(loaded, new)
        assert same(file["w"].read(out=place(old)), new)
        assert not new.ndim or same(file["w"][1:3], new[1:3])


def inference_transpose(x):
    with torch.inference_mode():
        return x.T.contiguous().T


PLACES = {
    "transposed": lambda x: x.T.contiguous().T,
    "gaps": lambda x: torch.stack([x, x], -1)[..., 1],
    "parameter": lambda x: torch.nn.Parameter(x.T.contiguous().T),
    "inference": inference_transpose,
    "negated": lambda x: torch.complex(x, -x).conj().imag,
    "reversed": lambda x: x.numpy()[::-1].copy()[::-1],
    "fortran": lambda x: np.asfortranarray(x.numpy()),
}


@pytest.mark.parametrize("place", PLACES)
def test_any_strides(tmp_path, place):
    check_entry_points(weights(), weights(1), PLACES[place], tmp_path)


@pytest.mark.parametrize("shape", [(), (1,), (0,), (3, 0)])
def test_views_of_at_most_one_element(tmp_path, shape):
    check_entry_points(torch.zeros(shape), torch.ones(shape), PLACES["gaps"], tmp_path)


@pytest.mark.parametrize(
    "name",
    [
        "bfloat16",
        "uint16",
        "complex64",
        "float8_e4m3fn",
        "float8_e8m0fnu",
        "float8_e4m3fnuz",
        "float8_e5m2fnuz",
        "float4_e2m1fn_x2",
    ],
)
def test_any_dtype(tmp_path, name):
    old, new = (weights(step).view(getattr(torch, name)) for step in (0, 1))
    check_entry_points(old, new, lambda x: x.view(torch.uint8).clone().view(x.dtype), tmp_path)
    assert gradwire.dtypes.torch_name(gradwire.dtypes.parse_dtype(f"torch.{name}")) == name


def test_a_lazy_conjugate(tmp_path):
    old, new = (weights(step).view(torch.complex64) for step in (0, 1))
    check_entry_points(old, new, lambda x: x.conj_physical().conj(), tmp_path)


def on_a_device(rank, world, device, folder):
    from torch.distributed.tensor import DeviceMesh, DTensor, Shard

    sharded = {"w": DTensor.from_local(weights(), DeviceMesh("cpu", [0]), [Shard(0)])}
    plain = {"w": weights()}
    for update in (by_apply, by_store):
        for states in ((plain, sharded, plain), (sharded, plain, plain), (plain, plain, sharded)):
            with pytest.raises(gradwire.ArgumentError, match=r"'w'.*full_tensor"):
                update(*states)
    with pytest.raises(gradwire.ArgumentError, match="full_tensor"):
        compress_batch(sharded)

    for place in (lambda x: x.to(device), lambda x: x.T.contiguous().to(device).T):
        check_entry_points(weights(), weights(1), place, folder)
    x, frame = weights().to(device), gradwire.compress(weights())
    assert gradwire.compress_lossy(x, "topk") == gradwire.compress_lossy(weights(), "topk")
    assert gradwire.info_batch(compress_batch({"a": x, "b": x.detach()}))["b"].compressed_bytes == 0
    buffer = torch.zeros(2 * x.nbytes, dtype=torch.uint8).to(device)
    assert same(gradwire.decompress(buffer[: gradwire.Compressor().compress_into(x, buffer)]), x)
    return same(gradwire.Decompressor().decode_add(frame, x), 2 * weights())


@pytest.mark.slow
def test_device_tensors_are_staged_and_sharded_ones_explained(tmp_path):
    assert accelerator.run(on_a_device, 1, tmp_path, backend=accelerator.WITH_GLOO) == [True]


def tied(x):
    return {"embed": x, "layer": x + 1, "head": x[:]}


@pytest.mark.parametrize("place", [torch.clone, torch.t, torch.Tensor.numpy])
@pytest.mark.parametrize("method", ["lossless", "topk", "delta_dnn(error=0.01)"])
def test_tied_tensors_are_stored_once(place, method):
    reference = tied(place(weights())) if "delta" in method else None
    state, options = tied(place(weights(1))), {"method": method, "reference": reference}
    frame = compress_batch(state, threads=2, **options)
    del state["head"]
    assert len(frame) - len(compress_batch(state, **options)) < 16  # a directory entry
    arrays = gradwire.decompress_batch(frame, reference=reference)
    tensors = gradwire.decompress_batch(frame, reference=reference, framework="torch")
    assert tensors["head"] is tensors["embed"]
    assert not np.shares_memory(arrays["head"], arrays["embed"])
    assert all(same(arrays[name], tensors[name]) for name in arrays)


def test_pytorch_without_the_dlpack_c_api_gives_the_same(monkeypatch):
    state = tied(weights().bfloat16())
    frame = compress_batch(state)
    monkeypatch.delattr(torch.Tensor, "__dlpack_c_exchange_api__", raising=False)
    assert compress_batch(gradwire.decompress_batch(frame, framework="torch")) == frame


def test_reused_memory_of_a_lazy_mapping_is_not_a_tie():
    class Lazy(Mapping):
        def __len__(self):
            return 9

        def __iter__(self):
            return iter("123456789")

        def __getitem__(self, name):
            return np.full((4, 4), int(name), order="CF"[int(name) % 2])

    back = gradwire.decompress_batch(compress_batch(Lazy()))
    assert [x[0, 0] for x in back.values()] == list(range(1, 10))


@each_update
@pytest.mark.parametrize(
    "view", [torch.detach, torch.t, lambda x: x[8:12], lambda x: x[0].expand(3, 64)]
)
def test_shared_memory_is_updated_or_refused_before_any_write(update, view):
    def state(step):
        x = weights(step)
        return {"first": x + 1, "embed": x, "head": view(x), "last": x + 2}

    target = state(0)
    with pytest.raises(gradwire.ArgumentError, match="share memory"):
        update(state(0), state(1) | {"head": state(2)["head"]}, target)
    assert all(torch.equal(target[name], x) for name, x in state(0).items())
    update(state(0), state(1), target)
    assert all(torch.equal(target[name], x) for name, x in state(1).items())


@each_update
def test_tensors_may_become_tied(update):
    old = tied(weights()) | {"head": weights(2)}
    target = copy.deepcopy(old)
    update(old, tied(weights(1)), target)
    assert torch.equal(target["head"], weights(1))


def test_a_damaged_tensor_stops_apply_before_any_write():
    target = {"a": weights(), "b": weights()}
    frame = bytearray(compress_batch({"a": weights(1), "b": weights(2)}))
    frame[-500] ^= 1
    with pytest.raises(gradwire.CorruptError):
        gradwire.apply_batch(frame, target)
    assert all(torch.equal(x, weights()) for x in target.values())


def trained(steps):
    parameter = torch.nn.Parameter(weights())
    optimizer = torch.optim.AdamW([parameter], lr=steps / 100)
    for step in range(steps):
        parameter.grad = weights(step)
        optimizer.step()
    return optimizer


def assert_same_optimizer(a, b):
    assert a["param_groups"] == b["param_groups"]
    torch.testing.assert_close(a["state"], b["state"], rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("is_delta", [False, True])
def test_a_nested_checkpoint_comes_back(tmp_path, is_delta):
    plain = [None, True, 2**70, -0.0, math.inf, "é", b"\0", (1, [2]), {3}, Counter({5: 1}), {}]
    plain += [{(1, "a"): np.float32(2)}, torch.bfloat16, torch.device("cpu")]
    state = {"opt": trained(2).state_dict(), "a.0": weights(), "a": [weights(1)], "plain": plain}
    reference = state | {"opt": trained(1).state_dict(), "plain": 0} if is_delta else None
    gradwire.save(state, tmp_path / "x.gw", reference=reference)
    WeightPublisher(tmp_path).publish(0, state)
    for back in (
        gradwire.load(tmp_path / "x.gw", reference=reference, framework="torch"),
        WeightSubscriber(tmp_path).checkout(framework="torch"),
    ):
        assert repr(back["plain"]) == repr(plain)
        assert torch.equal(back["a.0"], weights())
        assert torch.equal(back["a"][0], weights(1))
        assert_same_optimizer(back["opt"], state["opt"])


@pytest.mark.slow
@each_update
def test_an_optimizer_is_updated_with_its_hyperparameters(update):
    target = trained(1)
    update(trained(1), trained(2), target)
    assert_same_optimizer(target.state_dict(), trained(2).state_dict())


def test_bad_nested_state_is_named():
    with pytest.raises(gradwire.ArgumentError, match=r"'a\.1\.b': cannot compress object"):
        compress_batch({"a": [0, {"b": object()}]})
    for text in (b"{", b"3", b'["eval",1]', b'["tensor","x"]', b'["dtype","load"]', b"[" * 5000):
        source = safetensors({"gradwire:structure": entry("U8", [len(text)], 0, len(text))}, text)
        with pytest.raises(gradwire.CorruptError, match="gradwire:structure"):
            gradwire.decompress_batch(run("compress", "-", stdin=source).stdout)


@pytest.mark.parametrize("name", ["module.a.w", "_orig_mod.module.a.w", "a._orig_mod.w"])
def test_wrapper_prefixes_are_matched_or_removed(name):
    for sent, held in ((name, "a.w"), ("a.w", name)):
        target = {held: weights(5)}
        by_store({sent: weights()}, {sent: weights(1)}, target)
        assert torch.equal(target[held], weights(1))
    store = CountingStore()
    WeightPublisher(store, unwrap=True).publish(0, {name: weights()})
    assert list(WeightSubscriber(store).checkout()) == ["a.w"]
    with pytest.raises(gradwire.ArgumentError, match="no unique match"):
        WeightSubscriber(store).update({name: weights(), "a.module.w": weights()})


@pytest.mark.parametrize("dtype", [None, torch.bfloat16, "BF16"])
def test_float32_reaches_a_bfloat16_server_by_deltas(dtype):
    store, target = CountingStore(), tied(weights(9).bfloat16()) | {"n": torch.tensor(9)}
    publisher = WeightPublisher(store, dtype=dtype)
    subscriber = WeightSubscriber(store, cast=dtype is None)
    for version, base in enumerate([None, 0, 1]):
        publisher.publish(version, tied(weights(version)) | {"n": torch.tensor(version)})
        assert subscriber.update(target, strict=True).from_version == base
        assert torch.equal(target["head"], weights(version).bfloat16())
    target["head"][0, 0] += 1
    subscriber.update(target)
    assert torch.equal(target["head"], weights(2).bfloat16())
    with pytest.raises(gradwire.ArgumentError, match=r"dtype='f16'.*cast=True"):
        WeightSubscriber(store).update(target | {"embed": weights().half()})


def test_the_default_limit_spares_deltas_and_the_writer_warns(monkeypatch):
    monkeypatch.setattr(gradwire._core, "default_max_output", lambda size: 1000)
    old, new = tied(weights()), tied(weights(1))
    delta = compress_batch(new, reference=old)
    assert np.array_equal(gradwire.decompress_batch(delta, reference=old)["head"], new["head"])
    with pytest.warns(UserWarning, match="max_output=24576"):
        frame = compress_batch(new)
    with pytest.raises(gradwire.LimitError, match="max_output=24576"):
        gradwire.decompress_batch(frame)
    assert list(gradwire.decompress_batch(frame, max_output=24576)) == list(new)


def test_module_versions_are_kept_in_nested_state():
    state = torch.nn.Sequential(torch.nn.BatchNorm1d(2)).state_dict()
    loaded = gradwire.decompress_batch(gradwire.compress_batch({"model": state}))["model"]
    assert (list(loaded), loaded._metadata) == (list(state), state._metadata)


@pytest.mark.parametrize("options", [{}, {"method": "qsgd"}, {"max_error": 0.1}, {"budget": 10**6}])
def test_module_versions_of_a_flat_state_are_kept_without_an_extra_tensor(options, tmp_path):
    module = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.BatchNorm1d(2))
    state, path = module.state_dict(), tmp_path / "m.gw"
    for given in (module, state):
        gradwire.save(given, path, **options)
        assert gradwire.load(path, framework="torch")._metadata == state._metadata
    with gradwire.open(path) as archive:
        assert list(archive) == list(state)
    run("decompress", "--rm", path)
    module.load_state_dict(load_file(tmp_path / "m.safetensors"))
    run("compress", tmp_path / "m.safetensors", "-o", path)
    assert gradwire.load(path)._metadata == state._metadata


@pytest.mark.parametrize("value", [{"version": 2}, {"version": {"a": 1}}, {"dtype": torch.int8}])
@pytest.mark.parametrize("name", ["w", "__metadata__"])
def test_any_metadata_comes_back_also_from_a_delta(value, name):
    state = torch.nn.Identity().state_dict()
    state[name], state._metadata[""] = torch.ones(3), value
    for reference in (None, state):
        frame = compress_batch(state, reference=reference)
        loaded = gradwire.decompress_batch(frame, reference=reference)
        assert (list(loaded), loaded._metadata) == ([name], state._metadata)


@pytest.mark.parametrize("kind", [dict, MappingProxyType])
def test_a_tensor_may_have_the_name_of_the_structure(kind):
    state = {"gradwire:structure": np.arange(3), "w": np.ones(2)}
    assert repr(gradwire.decompress_batch(compress_batch(kind(state)))) == repr(state)


def test_an_object_gets_its_numbers_back_as_numbers():
    scaler = torch.amp.GradScaler("cpu")
    loaded = gradwire.decompress_batch(gradwire.compress_batch(scaler), framework="torch")
    assert repr(loaded) == repr(scaler.state_dict())
    with pytest.raises(gradwire.ArgumentError, match=r"'scaler'.*pass its state_dict"):
        gradwire.compress_batch({"scaler": scaler})


def test_a_single_tensor_takes_a_single_reference(tmp_path):
    x, path = torch.arange(999.0), tmp_path / "d.gw"
    gradwire.save(x, path, reference=x)
    assert gradwire.info_batch(path.read_bytes())["data"].pipeline == "reference"
    assert torch.equal(gradwire.load(path, reference=x, framework="torch")["data"], x)
