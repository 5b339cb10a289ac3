"""The commands take `hhuff` and `dhuff` as methods, and say which options they have used."""

import json

import numpy as np
import pytest
from cli_testing import npy, run

each_spec = pytest.mark.parametrize("spec", ["dhuff", "hhuff"])


@pytest.fixture
def files(tmp_path, monkeypatch):
    """The new version has another shape than the old one, so a delta stores it whole."""
    monkeypatch.chdir(tmp_path)
    values = np.random.default_rng(0).standard_normal((64, 256), np.float32)
    (tmp_path / "old.npy").write_bytes(npy(values[:32]))
    (tmp_path / "new.npy").write_bytes(npy(values))
    return tmp_path


@each_spec
def test_a_delta_codes_whole_tensors_with_the_method(spec, files):
    run("delta", "old.npy", "new.npy", "-o", "d.gw", "--method", spec)
    assert spec.encode() in run("info", "d.gw").stdout
    run("apply", "old.npy", "d.gw", "-o", "restored.npy")
    assert (files / "restored.npy").read_bytes() == (files / "new.npy").read_bytes()


@each_spec
def test_a_store_codes_its_anchors_with_the_method(spec, files):
    run("delta", "--chain", "store", "new.npy", "--method", spec)
    (anchor,) = (files / "store").rglob("*.gw")
    assert spec.encode() in run("info", anchor).stdout
    run("checkout", "store", "-o", "restored.npy")
    assert (files / "restored.npy").read_bytes() == (files / "new.npy").read_bytes()


@pytest.mark.parametrize("target", [("old.npy", "-o", "d.gw"), ("--chain", "store")])
def test_a_delta_refuses_a_lossy_method_and_writes_nothing(target, files):
    assert b"is lossy" in run("delta", *target, "new.npy", "--method", "topk", code=1).stderr
    assert sorted(path.name for path in files.iterdir()) == ["new.npy", "old.npy"]


@pytest.mark.usefixtures("files")
@pytest.mark.parametrize(
    ("flags", "used"),
    [
        ("", [2, "auto", "hybrid", True, 1]),
        (
            "-1 --method lossless(coder=ans,tables=static) --no-checksum -T2",
            [1, "ans", "static", False, 2],
        ),
        (
            "--method lossless(level=3,coder=huffman,tables=gennorm,checksum=false,threads=2)",
            [3, "huffman", "gennorm", False, 2],
        ),
        ("--method none", [2, "stored", "hybrid", True, 1]),
        ("--method hhuff(checksum=false)", [1, "hhuff", "static", False, 1]),
        ("--method dhuff -T2", [1, "dhuff", "dynamic", True, 2]),
    ],
)
def test_bench_reports_the_options_that_it_has_used(flags, used):
    report = json.loads(run("bench", "new.npy", "--json", "--runs", 1, *flags.split()).stdout)
    assert [report[key] for key in ("level", "coder", "tables", "checksum", "threads")] == used


@pytest.mark.usefixtures("files")
@each_spec
@pytest.mark.parametrize("flag", ["--best", "--fast", "--level=2"])
def test_an_ignored_flag_gets_one_warning_and_changes_no_byte(spec, flag):
    command = ("compress", "new.npy", "-c", "--method", spec)
    warned = run(*command, flag, warns=f"has no effect with --method {spec}")
    assert warned.stderr.count(b"\n") == 1
    assert flag.partition("=")[0].encode() in warned.stderr
    assert warned.stdout == run(*command).stdout


@pytest.mark.usefixtures("files")
@pytest.mark.parametrize(
    "command", ["bench new.npy --runs 1", "delta old.npy new.npy -c", "delta --chain store new.npy"]
)
def test_the_other_commands_warn_too(command):
    run(*command.split(), "--method", "hhuff", "--best", warns="has no effect")


@pytest.mark.usefixtures("files")
def test_flags_that_take_effect_get_no_warning():
    command = ("compress", "new.npy", "-c", "--method", "hhuff")
    assert run(*command, "--no-checksum", "-T2").stdout != run(*command).stdout
