"""A repeated or mistyped command, or one that follows a message, destroys no last copy."""

import os
import shutil
from pathlib import Path

import gradwire
import numpy as np
import pytest
from cli_testing import model, npy, run, snapshot

VALUES = np.random.default_rng(0).standard_normal((4, 96, 96), np.float32)
LOSSY = ["--method topk", "--budget 30%", "--max-error 0.1"]
ANCHOR = "run/versions/00000000.anchor.gw"


@pytest.fixture(autouse=True)
def _checkpoints(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for folder, values in zip("ab", VALUES, strict=False):
        Path(folder).mkdir()
        np.save(f"{folder}/w.npy", values)


def works(line, warns=""):
    return run(*line.split(), warns=warns).stdout


def files():
    return {name: entry[0] for name, entry in snapshot(Path()).items() if entry[0] is not None}


def refused(line, code=1):
    """The message of a command that changes no file, and does not advise -f."""
    before = files()
    message = run(*line.split(), code=code).stderr.decode()
    assert files() == before
    assert " -f" not in message
    return message


def nudged(values):
    return values * np.float32(1.0001)


# --- equal outputs -------------------------------------------------------------------------------


@pytest.mark.parametrize("flags", ["", "--rm", "--rm -f", "--rm --budget 30%"])
@pytest.mark.parametrize("inputs", ["a b", "a/w.npy b/w.npy", "a b/w.npy"])
def test_inputs_with_one_output_are_refused_before_anything_moves(inputs, flags):
    assert "own command and -o" in refused(f"compress {inputs} -o archive/ {flags}")
    for number, name in enumerate(inputs.split()):
        works(f"compress --rm {name} -o archive/{number}/")
        assert works(f"-dc archive/{number}/w.npy.gw") == npy(VALUES[number])


def test_restored_names_are_compared_as_the_content_makes_them():
    works("compress --rm a b")
    assert "both be written to out/w.npy" in refused("decompress --rm a b -o out/")
    os.rename("b/w.npy.gw", "a/w.gw")
    assert "both be written to a/w.npy" in refused("decompress --rm -f a")
    Path("m").write_bytes(model({"w": VALUES[2]}))
    works("compress m -o a/w.safetensors.gw")
    works("decompress --rm a/w.gw a/w.safetensors.gw")
    assert Path("a/w.npy").read_bytes() == npy(VALUES[1])


@pytest.mark.parametrize("other", ["a/w.npy.gw", "linked/w.npy.gw", "link"])
def test_an_output_that_is_another_input_stops_only_its_own_file(other):
    works("compress b/w.npy -o a/w.npy.gw")
    Path("linked").symlink_to("a")
    Path("link").symlink_to("a/w.npy.gw")
    expected = files()
    line = f"compress -f --rm a/w.npy b/w.npy {other}"
    run(*line.split(), code=1, warns="its own input")
    expected["b/w.npy.gw"] = expected["a/w.npy.gw"]
    del expected["b/w.npy"]
    assert files() == expected


def test_a_delta_with_the_extension_of_its_source_applies_in_place():
    works("delta a/w.npy b/w.npy -o diff.npy", warns="named like a .npy file")
    works("apply --in-place a/w.npy diff.npy")
    assert Path("a/w.npy").read_bytes() == npy(VALUES[1])


@pytest.mark.parametrize("output", ["", "-o out/"])
@pytest.mark.parametrize("inputs", ["a/w.npy ./a/w.npy", "a latest", "a latest/w.npy"])
def test_an_input_that_is_named_twice_is_moved_once(inputs, output):
    Path("latest").symlink_to("a")
    works(f"compress -f --rm {inputs} {output}")
    assert works(f"-dc {'out' if output else 'a'}/w.npy.gw") == npy(VALUES[0])
    assert os.listdir("a") == ([] if output else ["w.npy.gw"])


def test_one_file_is_copied_to_two_places_but_not_moved_there():
    os.renames("b/w.npy", "a/sub/x.npy")
    assert "name it once" in refused("compress --rm a a/sub/x.npy -o out/")
    works("compress a a/sub/x.npy -o out/")
    assert works("-c a/w.npy a/w.npy") == 2 * works("-c a/w.npy")
    works("compress --rm a -o out/")


def test_hard_links_are_separate_inputs_and_outputs():
    os.link("a/w.npy", "a/x.npy")
    os.link("a/w.npy", "a/x.npy.gw")
    works("compress -f --rm a/x.npy a/w.npy")
    assert works("-dc a/w.npy.gw a/x.npy.gw") == 2 * npy(VALUES[0])


@pytest.mark.parametrize("command", ["compress", "decompress"])
@pytest.mark.parametrize("inputs", ["b", "b/w.npy", "a b", "a/w.npy b/w.npy"])
def test_a_move_never_advises_force_but_obeys_it(inputs, command):
    restored = "archive/w.npy"
    if command == "decompress":
        works("compress --rm a b")
        inputs = inputs.replace(".npy", ".npy.gw")
    works(f"{command} --rm a -o archive/")
    line = f"{command} --rm {inputs} -o archive/"
    code = 1 if inputs == "a b" else 2  # The first error is that of the empty folder.
    assert "may be the only copy of other data, so choose another -o" in refused(line, code)
    warns = "is gone" if inputs.startswith("a/") else ""
    run(*line.split(), "-f", code=int(inputs == "a b"), warns=warns)
    if command == "compress":
        works(f"decompress {restored}.gw")
    assert Path(restored).read_bytes() == npy(VALUES[1])
    assert os.listdir("b") == []


def test_an_empty_folder_does_not_disable_force():
    works("compress a -o archive/")
    Path("empty").mkdir()
    assert b"with -f" in run("compress", "b", "empty", "-o", "archive/", code=1).stderr
    run("compress", "-f", "b", "empty", "-o", "archive/", code=1)
    assert works("-dc archive/w.npy.gw") == npy(VALUES[1])


def test_a_move_does_not_advise_removing_weights_that_were_moved_before():
    Path("a/model.safetensors").write_bytes(model({"w": VALUES[0]}))
    Path("b/model-00001-of-00001.safetensors").write_bytes(model({"w": VALUES[1]}))
    works("compress --rm a -o archive/")
    assert "new weights; choose another output" in refused("compress --rm b -o archive/", 2)


# --- lossy data ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "words",
    [
        "--method topk keep=0.5",
        "--method qsgd --exact embed head",
        "--budget 80% --exact embed head",
    ],
)
def test_a_stray_word_stops_a_lossy_move(words):
    np.savez("model.npz", embed=VALUES[0], body=VALUES[1], head=VALUES[2])
    assert "nothing was compressed" in refused(f"compress model.npz --rm {words}", 2)


def test_a_stray_word_is_reported_before_the_advice_to_split_the_command():
    assert "keep=0.5 is missing" in refused("compress --rm a b -o out/ --method topk keep=0.5", 2)


def test_other_commands_go_on_after_a_missing_input():
    run("compress", "--rm", "missing/w.npy", "a/w.npy", "-o", "out/", code=2)
    assert works("-dc out/w.npy.gw") == npy(VALUES[0])
    assert os.listdir("a") == []
    run("compress", "--method", "topk", "missing", "b/w.npy", code=2)
    assert sorted(os.listdir("b")) == ["w.npy", "w.npy.gw"]


@pytest.mark.parametrize("method", LOSSY)
def test_a_lossy_copy_is_not_advised_over_its_original(method):
    works(f"compress a/w.npy {method}")
    Path("twice.gw").write_bytes(2 * Path("a/w.npy.gw").read_bytes())
    for line in (
        "decompress a/w.npy.gw",
        "decompress a",
        "decompress a/w.npy.gw --tensor data -o a/w.npy",
        "decompress twice.gw -o a/w.npy",
        "apply b/w.npy a/w.npy.gw -o a/w.npy",
    ):
        assert "lossy data, so keep the existing file and choose another -o" in refused(line, 2)
    piped = run("-d", "-o", "a/w.npy", stdin=Path("a/w.npy.gw").read_bytes(), code=2)
    assert b"another -o" in piped.stderr
    works("decompress a/w.npy.gw -o restored.npy", warns="lossy")
    works("decompress a/w.npy.gw -f", warns="lossy")
    assert Path("a/w.npy").read_bytes() == Path("restored.npy").read_bytes()


@pytest.mark.parametrize("method", LOSSY)
def test_a_lossy_archive_is_not_advised_over_an_exact_one(method):
    works("compress a/w.npy")
    assert "another -o" in refused(f"compress --rm a/w.npy {method}", 2)
    works(f"compress a/w.npy {method} -o small.gw")


def test_an_exact_file_does_not_advise_the_force_that_would_reach_a_lossy_one():
    np.savez("a/optimizer.npz", state=VALUES[2])
    works("compress a --method topk")
    np.savez("a/optimizer.npz", state=VALUES[3])
    assert "optimizer.npz exists" in refused("decompress a", 2)
    assert b"with -f" in run("decompress", "a/optimizer.npz.gw", code=2).stderr


def test_a_delta_with_an_error_bound_is_lossy_data_but_applies_in_place():
    method, new = "delta_dnn(error=1e-3)", VALUES[0] + VALUES[1] / 100
    Path("d.gw").write_bytes(gradwire.compress(new, reference=VALUES[0], method=method))
    np.save("new.npy", new)
    assert "another -o" in refused("apply a/w.npy d.gw -o new.npy", 2)
    works("apply --in-place a/w.npy d.gw")
    assert np.abs(np.load("a/w.npy") - new).max() <= 1e-3
    publisher = gradwire.WeightPublisher("store", method=method)
    for version, values in enumerate([VALUES[0], new]):
        publisher.publish(version, {"w": values})
    Path("new.safetensors").write_bytes(model({"w": new}))
    assert "another -o" in refused("checkout store -o new.safetensors", 2)


# --- apply --in-place ----------------------------------------------------------------------------

MODEL = {"q": VALUES[0], "k": VALUES[1], "bias": VALUES[2, 0]}


def write_versions(new):
    """Writes the file `old` and the file `new`, as a model or as a lone array."""
    is_array = isinstance(new, np.ndarray)
    Path("old").write_bytes(npy(VALUES[0]) if is_array else model(MODEL))
    Path("new").write_bytes(npy(new) if is_array else new if type(new) is bytes else model(new))


@pytest.mark.parametrize("command", ["delta old new", "compress new"])
@pytest.mark.parametrize(
    "new",
    [
        {name: nudged(values) for name, values in MODEL.items()},
        {"q": VALUES[2], "k": VALUES[3], "bias": VALUES[3, 0]},
        {name: values.astype("f2") for name, values in MODEL.items()},
        {f"module.{name}": nudged(values) for name, values in MODEL.items()},
        {**MODEL, "q": VALUES[3], "added": VALUES[2]},
        VALUES[3],
        VALUES[:2].reshape(-1, 96),
        {f"module.{name}": values.astype("f2") for name, values in MODEL.items()},
        VALUES[0, 10:],
        VALUES[3, :, :50].astype("f2", "C"),
        VALUES[0, :0],
        VALUES[3].reshape(-1),
        {"q": VALUES[2], "k": VALUES[3, :1], "bias": VALUES[3, 0]},
        {"q": VALUES[2, :9], "k": VALUES[3, :9], "bias": VALUES[3, 0]},
        {"module.q": nudged(VALUES[0]), "module.k": VALUES[1], "module.bias": VALUES[2, 0, :9]},
    ],
    ids=[
        *("trained", "all new", "cast", "renamed", "added", "array", "grown array"),
        *("renamed and cast", "fewer rows", "fewer columns", "no rows", "flattened"),
        *("smaller tensor", "pruned", "renamed and smaller"),
    ],
)
def test_deltas_and_exact_later_versions_apply_in_place_without_force(new, command):
    write_versions(new)
    works(f"{command} -o step.gw")
    for _ in range(2):
        works("apply --in-place old step.gw")
        assert Path("old").read_bytes() == Path("new").read_bytes()


@pytest.mark.parametrize(
    ("new", "method"),
    [
        (MODEL, "--method qsgd"),
        (MODEL, "--budget 30%"),
        ({"q.lora_A": VALUES[0, :4] / 9}, ""),
        ({"x": VALUES[2], "y": VALUES[3]}, ""),
        ({"x": VALUES[2, :9], "y": VALUES[3, :9], "bias": VALUES[3, 0]}, ""),
        (VALUES[3, :50, :50].copy(), ""),
        (b'{"a": "configuration"}', ""),
        ({"x": np.tile(VALUES[3], 2), "y": VALUES[3, :9], "z": nudged(VALUES[2, 0])}, ""),
        ({"bias": nudged(VALUES[2, 0])}, ""),
        ({"q": VALUES[3], "bias": VALUES[3, 0, :47]}, ""),
        ({"q": nudged(VALUES[0]), "scale": VALUES[3, 0, :1]}, ""),
        ({"module.q": nudged(VALUES[0])}, ""),
    ],
    ids=[
        *("method", "budget", "adapter", "same shapes", "a third of the names", "array", "text"),
        *("one similar vector", "small part", "under half", "part and more", "renamed part"),
    ],
)
def test_a_lossy_unrelated_or_partial_file_needs_force_in_place(new, method):
    write_versions(new)
    works(f"compress new -o step.gw {method}")
    assert "use -o instead of --in-place" in refused("apply --in-place old step.gw")
    works("apply old step.gw -o beside")
    works("apply --in-place old step.gw -f")
    works("apply --in-place old step.gw")  # Nothing is left to lose.
    assert Path("old").read_bytes() == Path("beside").read_bytes()


def with_adam(weights):
    moments = {
        f"optimizer.state.{index}.{moment}": np.square(values)
        for index, values in enumerate(weights.values())
        for moment in ("exp_avg", "exp_avg_sq")
    }
    return weights | moments


@pytest.mark.parametrize("command", ["delta old new", "compress new"])
@pytest.mark.parametrize(
    ("old", "new", "lost"),
    [
        (MODEL, {"q": VALUES[0], "k": VALUES[1]}, "'bias' of"),
        (MODEL, {"q": nudged(VALUES[0]), "added": VALUES[2]}, "'k' and 1 more"),
        (MODEL, {"module.q": VALUES[0].astype("f2"), "module.k": VALUES[1]}, "'bias' of"),
        (MODEL, {"q": VALUES[0], "fused": np.append(VALUES[1], VALUES[2, 0])}, "'k' and 1 more"),
        (with_adam(MODEL), MODEL, "'optimizer.state.0.exp_avg' and 5 more"),
    ],
    ids=["shard", "another head", "renamed shard", "fused", "no optimizer state"],
)
def test_tensors_vanish_in_place_only_with_force(old, new, lost, command):
    Path("old").write_bytes(model(old))
    Path("new").write_bytes(model(new))
    works(f"{command} -o step.gw")
    assert f"lacks tensor {lost}" in refused("apply --in-place old step.gw")
    works("apply --in-place old step.gw -f")
    assert Path("old").read_bytes() == Path("new").read_bytes()


@pytest.mark.parametrize("save", [np.savez, np.savez_compressed])
def test_arrays_of_a_zip_file_vanish_in_place_only_with_force(save):
    save("old.npz", **MODEL)
    save("new.npz", q=VALUES[0], k=VALUES[1])
    works("delta old.npz new.npz -o step.gw")
    assert "lacks tensor 'bias'" in refused("apply --in-place old.npz step.gw")


def test_a_model_of_an_unparsed_format_shrinks_in_place_only_with_force():
    Path("old.gguf").write_bytes(b"GGUF" + VALUES.tobytes())
    Path("new.gguf").write_bytes(b"GGUF" + VALUES[0].tobytes())
    works("compress new.gguf -o step.gw")
    assert "lacks a part" in refused("apply --in-place old.gguf step.gw")


@pytest.mark.parametrize("old", [MODEL, with_adam(MODEL)], ids=["weights", "checkpoint"])
def test_optimizer_state_does_not_make_a_part_a_whole_model(old):
    write_versions(with_adam({"q": nudged(VALUES[0])}))
    Path("old").write_bytes(model(old))
    works("compress new -o step.gw")
    assert "use -o instead of --in-place" in refused("apply --in-place old step.gw")


def test_a_model_replaces_an_empty_file_in_place_but_no_text():
    works("compress a/w.npy -o step.gw")
    Path("old").write_text("notes")
    assert "use -o instead of --in-place" in refused("apply --in-place old step.gw")
    Path("old").write_text("")
    works("apply --in-place old step.gw")
    assert Path("old").read_bytes() == npy(VALUES[0])


def test_help_says_that_a_file_replaces_the_old_one_whole():
    assert b"no delta replaces OLD whole" in b" ".join(works("apply --help").split())


# --- version stores ------------------------------------------------------------------------------


@pytest.fixture
def store():
    Path("run").mkdir()
    for values in VALUES[0], nudged(VALUES[0]):
        np.save("run/w.npy", values)
        works("delta --chain run/versions run/w.npy")
    return snapshot(Path("run/versions"))


def test_unpacking_a_run_spares_its_store(store):
    works("compress --rm run/")
    works("decompress --rm run/", warns="run/versions: warning: is a version store")
    assert snapshot(Path("run/versions")) == store
    assert works("checkout run/versions -c") == Path("run/w.npy").read_bytes()


@pytest.mark.usefixtures("store")
@pytest.mark.parametrize(
    "line",
    [
        "decompress --rm run/versions",
        f"decompress --rm {ANCHOR}",
        f"decompress --rm {ANCHOR} run/versions/00000001.delta.gw run/versions/manifest.json",
        "decompress --rm linked/00000000.anchor.gw -o out.npy",
        f"compress --rm {ANCHOR}",
        "compress --rm run/versions/manifest.json",
        f"compress --rm run/versions/manifest.json {ANCHOR} run/versions/00000001.delta.gw",
        f"compress a/w.npy -o {ANCHOR}",
        f"compress -f a/w.npy -o {ANCHOR}",
        "compress -f a/w.npy -o link.gw",
        "decompress -f x.gw -o run/versions/manifest.json",
        f"delta -f a/w.npy b/w.npy -o {ANCHOR}",
        "apply -f --in-place run/versions/manifest.json x.gw",
        f"checkout -f run/versions -o {ANCHOR}",
    ],
)
def test_a_file_of_a_store_is_neither_removed_nor_replaced(line):
    works("compress a/w.npy -o x.gw")
    Path("linked").symlink_to("run/versions")
    Path("link.gw").symlink_to(ANCHOR)
    assert "version store" in refused(line)


def test_a_file_of_a_store_does_not_stop_the_move_of_others(store):
    run("compress", "--rm", "run/versions/manifest.json", "a/w.npy", code=1, warns="version store")
    assert os.listdir("a") == ["w.npy.gw"]
    run("decompress", "--rm", ANCHOR, "a/w.npy.gw", code=1, warns="version store")
    assert os.listdir("a") == ["w.npy"]
    assert snapshot(Path("run/versions")) == store


def test_a_store_is_moved_as_a_whole_and_restored_from_its_backup(store):
    works("compress --rm run -o packed")
    works("decompress packed -o run")
    Path(ANCHOR).write_bytes(b"damaged")
    assert "version store would be overwritten" in refused("decompress packed -o run", 2)
    works("decompress -f packed -o run")
    works("decompress --rm packed")
    for folder in "run", "packed":
        restored = snapshot(Path(folder, "versions"))
        assert all(restored[name][0] == content for name, (content, *_) in store.items())


@pytest.mark.usefixtures("store")
def test_a_copy_of_an_anchor_and_a_link_to_it_are_ordinary_files():
    shutil.copy(ANCHOR, "a")
    Path("a/manifest.json").write_text('{"of": "another program"}')
    Path("b/00000000.anchor.gw").symlink_to(f"../{ANCHOR}")
    works("decompress --rm a b")
    works(f"decompress {ANCHOR} -o first.npy")
    works("verify run/versions")
    assert Path("a/00000000.anchor.npy").read_bytes() == npy(VALUES[0])
