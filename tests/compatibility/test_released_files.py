"""The frames, archives and version stores of every release still open, and stores continue."""

import shutil

import gradwire
import ml_dtypes  # noqa: F401 (load_file needs it for bfloat16)
import numpy as np
import pytest
from cli_testing import model, run, snapshot
from compatibility import states
from compatibility.releases import since
from safetensors.numpy import load_file


def contents(folder):
    return {name: content for name, (content, _, _) in snapshot(folder).items()}


def version(files, number):
    return load_file(files / f"v{number}.safetensors")


def bits(state):
    return {name: (x.dtype, x.shape, x.tobytes()) for name, x in state.items()}


@since("0.1.0")
@pytest.mark.parametrize("name", ["v1.safetensors", "lossy.safetensors", "array.npy", "raw.bin"])
def test_compressed_files_decompress_byte_for_byte(files, name):
    run("decompress", "-q", files / f"{name}.gw", "-o", files / f"out-{name}")
    assert (files / f"out-{name}").read_bytes() == (files / name).read_bytes()


@pytest.mark.slow
@since("0.1.0")
def test_frames_archives_and_deltas_load(files):
    frame = (files / "frame.gw").read_bytes()
    assert gradwire.decompress(frame).tobytes() == (files / "raw.bin").read_bytes()
    old, new = version(files, 1), version(files, 2)
    for name in ("python.gw", "v1.safetensors.gw"):
        assert bits(gradwire.load(files / name)) == bits(old)
    out = files / "out.safetensors"
    for name in ("python-delta.gw", "cli-delta.gw"):
        assert bits(gradwire.load(files / name, reference=old)) == bits(new)
        run("apply", files / "v1.safetensors", files / name, "-f", "-o", out)
        assert bits(load_file(out)) == bits(new)
    assert out.read_bytes() == (files / "v2.safetensors").read_bytes()


@pytest.mark.slow
@since("0.1.0")
@pytest.mark.parametrize("name", ["cli-store", "python-store"])
def test_a_store_keeps_its_versions_and_takes_new_ones(files, name):
    store, out = files / name, files / "out.safetensors"

    def check(sources):
        run("verify", store)
        subscriber, target = gradwire.WeightSubscriber(store), version(files, 3)
        for number, source in sources.items():
            subscriber.update(target, number)
            run("checkout", store, number, "-f", "-o", out)
            assert bits(target) == bits(load_file(out)) == bits(version(files, source))

    released = {1: 1, 2: 2, 3: 3, 4: 4}
    check(released)
    gradwire.WeightPublisher(store).publish(5, version(files, 2))
    run("delta", "--chain", store, files / "v1.safetensors")
    check(released | {5: 2, 6: 1})
    run("prune", store, "--keep=1")
    check({6: 1})


@pytest.mark.slow
@since("0.1.0")
def test_an_error_bounded_store_continues_within_its_bound(files):
    store, target = files / "bounded-store", version(files, 3)
    gradwire.WeightPublisher(store, method="delta_dnn(error=0.01)").publish(5, version(files, 1))
    for number, source in {4: 4, 5: 1}.items():
        gradwire.WeightSubscriber(store).update(target, number)
        for name, expected in version(files, source).items():
            assert np.abs(target[name].astype(float) - expected.astype(float)).max() <= 0.01


@pytest.mark.slow
@since("0.2.0")
def test_level_0_frames_decompress(files):
    found = {
        name: gradwire.decompress((files / f"level0-{name}.gw").read_bytes())
        for name in states.level0()
    }
    assert bits(found) == bits(states.level0())


@pytest.mark.slow
@since("0.2.0")
@pytest.mark.parametrize("name", ["level0.safetensors", "budget.safetensors"])
def test_level_0_and_budgeted_files_decompress_byte_for_byte(files, name):
    run("decompress", "-q", files / f"{name}.gw", "-o", files / f"out-{name}")
    assert (files / f"out-{name}").read_bytes() == (files / name).read_bytes()


@pytest.mark.slow
@since("0.2.0")
def test_tied_tensors_load_and_take_a_delta(files):
    old, new = ({name: x.numpy() for name, x in states.tied(k).items()} for k in (0, 1))
    assert bits(gradwire.load(files / "tied.gw")) == bits(old)
    assert bits(gradwire.load(files / "tied-delta.gw", reference=old)) == bits(new)
    gradwire.apply_batch((files / "tied-delta.gw").read_bytes(), old)
    assert bits(old) == bits(new)


@pytest.mark.slow
@since("0.2.0")
def test_rare_dtypes_and_nested_state_load(files):
    assert bits(gradwire.load(files / "dtypes.gw")) == bits(states.rare_dtypes())
    found, expected = gradwire.load(files / "nested.gw", framework="torch"), states.nested()
    tensors = [state["state"][0].pop("exp_avg").numpy().tobytes() for state in (found, expected)]
    assert tensors[0] == tensors[1]
    assert repr(found) == repr(expected)  # unlike ==, it compares the types too


@pytest.mark.slow
@since("0.2.0")
def test_folders_come_back_byte_for_byte(files):
    old, new, store = files / "folder1", files / "folder2", files / "folder-store"
    run("decompress", files / "folder-packed", "-o", files / "unpacked")
    assert contents(files / "unpacked") == contents(old)
    run("apply", old, files / "folder-delta", "-o", files / "applied")
    assert contents(files / "applied") == contents(new)
    run("delta", "--chain", store, old)
    for number, source in {1: old, 2: new, 3: old}.items():
        run("checkout", store, number, "-o", f"{files}/out{number}/")
        assert contents(files / f"out{number}") == contents(source)


@pytest.mark.slow
@since("0.2.0")
@pytest.mark.parametrize(
    ("name", "seeds"),
    [("paged-store", {1: 1, 30: 30, 42: 42}), ("rewound-store", {1: 1, 2: 12, 3: 13})],
)
def test_a_store_with_manifest_2_keeps_its_versions_and_takes_new_ones(files, name, seeds):
    store = files / name

    def check(seeds):
        run("verify", store)
        for number, seed in seeds.items():
            found = gradwire.WeightSubscriber(store).checkout(number)
            assert bits(found) == bits(states.small(seed))

    check(seeds)
    gradwire.WeightPublisher(store).publish(50, states.small(50))
    check(seeds | {50: 50})
    run("prune", store, "--keep=1")
    check({50: 50})


def views(number, state="views"):
    return {name: x.numpy() for name, x in getattr(states, state)(number).items()}


@pytest.mark.slow
@since("0.3.0")
@pytest.mark.parametrize("name", ["views1.pt", "fortran.npz", "fortran-deflated.npz"])
def test_files_with_reordered_axes_decompress_and_load(files, name):
    assert run("decompress", files / f"{name}.gw", "-c").stdout == (files / name).read_bytes()
    arrays = {key: x.astype(np.float32) for key, x in states.fortran().items()}
    expected = views(1) if name == "views1.pt" else arrays
    assert bits(gradwire.load(files / f"{name}.gw")) == bits(expected)


def check_delta_and_store(files, state):
    delta, store, out = files / f"{state}-delta.gw", files / f"{state}-store", files / "out.pt"
    run("apply", files / f"{state}1.pt", delta, "-o", out)
    assert out.read_bytes() == (files / f"{state}2.pt").read_bytes()
    run("delta", "--chain", store, files / f"{state}1.pt")
    for number, source in {1: 1, 2: 2, 3: 1}.items():
        assert bits(gradwire.WeightSubscriber(store).checkout(number)) == bits(views(source, state))
        run("checkout", store, number, "-f", "-o", out)
        assert out.read_bytes() == (files / f"{state}{source}.pt").read_bytes()


@pytest.mark.slow
@since("0.3.0")
def test_deltas_and_stores_with_reordered_axes_apply_and_continue(files):
    check_delta_and_store(files, "views")


@pytest.mark.slow
@since("0.4.0")
@pytest.mark.parametrize("state", ["interleaved", "overlapping"])
def test_tensors_that_share_a_storage_decompress_load_and_continue(files, state):
    archive = files / f"{state}1.pt.gw"
    assert run("decompress", archive, "-c").stdout == archive.with_suffix("").read_bytes()
    assert bits(gradwire.load(archive)) == bits(views(1, state))
    check_delta_and_store(files, state)


@since("0.6.0")
def test_values_with_a_common_factor_decompress_and_load(files):
    expected, archive = states.divided(), files / "factors.safetensors.gw"
    for level in (1, 2, 3):
        frames = {name: files / f"factor-{name}-level{level}.gw" for name in expected}
        found = {name: gradwire.decompress(path.read_bytes()) for name, path in frames.items()}
        assert bits(found) == bits(expected)
    assert bits(gradwire.load(archive)) == bits(expected)
    assert run("decompress", archive, "-c").stdout == archive.with_suffix("").read_bytes()


@since("0.10.0")
def test_repeated_values_decompress_load_and_check_out(files):
    expected, archive = states.repeated(), files / "repeats.safetensors.gw"
    for level in (2, 3):
        frames = {name: files / f"repeats-{name}-level{level}.gw" for name in expected}
        found = {name: gradwire.decompress(path.read_bytes()) for name, path in frames.items()}
        assert bits(found) == bits(expected)
    assert bits(gradwire.load(archive)) == bits(expected)
    assert run("decompress", archive, "-c").stdout == model(expected)
    assert bits(gradwire.WeightSubscriber(files / "repeats-store").checkout(1)) == bits(expected)


@since("0.11.0")
def test_complex_arrays_decompress_and_their_deltas_apply(files, tmp_path):
    def check(folder, version):
        for path in (files / f"complex{version}").iterdir():
            assert (tmp_path / folder / path.name).read_bytes() == path.read_bytes()

    run("decompress", files / "complex-packed", "-o", tmp_path / "unpacked")
    check("unpacked", 1)
    run("apply", files / "complex1", files / "complex-delta", "-o", tmp_path / "applied")
    check("applied", 2)
    for path in list((tmp_path / "unpacked").iterdir()) * 2:
        run("apply", "--in-place", path, files / f"complex-delta/{path.name}.gw")
    check("unpacked", 2)

    store = shutil.copytree(files / "complex-store", tmp_path / "store")
    run("delta", f"--chain={store}", "--version=3", files / "complex1", warns="flat bytes")
    for version, content in {1: 1, 2: 2, 3: 1}.items():
        run("checkout", "-f", store, version, "-o", f"{tmp_path}/out/")
        check("out", content)


@since("0.15.0")
def test_frames_with_tables_from_a_sample_decompress(files):
    for tables in ("static", "hybrid"):
        found = gradwire.decompress((files / f"sampled-{tables}.gw").read_bytes())
        assert bits({"x": found}) == bits({"x": states.large_gradient()})


@since("0.16.0")
def test_frames_and_an_archive_of_pipeline_11_decompress(files):
    state = states.flat_gradients()
    for name, x in state.items():
        for method in ["hhuff", "dhuff"] + ["lossless"] * name.startswith("masked"):
            frame = (files / f"flat-{name}-{method}.gw").read_bytes()
            assert gradwire.info(frame).pipeline == "hybrid_huffman"
            assert bits({name: gradwire.decompress(frame)}) == bits({name: x})
    assert bits(gradwire.load(files / "flat.safetensors.gw")) == bits(state)


@since("0.16.0")
def test_fp8_frames_with_a_gennorm_code_decompress(files):
    for name, x in states.fp8().items():
        found = gradwire.decompress((files / f"gennorm-{name}.gw").read_bytes())
        assert bits({name: found}) == bits({name: x})


@since("0.18.0")
def test_a_flat_state_dict_keeps_its_module_versions(files):
    found, expected = gradwire.load(files / "normalized.gw"), states.normalized()
    assert found._metadata == expected._metadata
    assert {k: x.tolist() for k, x in found.items()} == {k: x.tolist() for k, x in expected.items()}


@since("0.18.0")
def test_the_state_of_a_federated_client_gives_the_next_update(files):
    frame, _ = states.update(1, (files / "update.state").read_bytes())
    expected = gradwire.decompress((files / "update.gw").read_bytes())
    assert gradwire.decompress(frame).tobytes() == expected.tobytes()


@since("0.19.0")
def test_a_private_store_that_its_owner_has_opened_takes_private_sources(files):
    store, source, out = (
        files / "private-store",
        files / "new.safetensors",
        files / "out.safetensors",
    )
    for path in (store, *store.rglob("*")):
        path.chmod(0o755 if path.is_dir() else 0o644)
    source.write_bytes(model(states.small(2)))
    source.chmod(0o600)
    run("delta", f"--chain={store}", "--version=2", source)
    for number in (1, 2):
        run("checkout", "-f", store, number, "-o", out)
        assert bits(load_file(out)) == bits(states.small(number))
