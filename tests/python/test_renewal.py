"""The command that renews the plugin's reports keeps them to a revision and to default settings."""

import argparse
import os
import subprocess
import sys

import pytest
from skips import needs_program

from bench.common import machine
from bench.common.reports import write_report
from bench.nccl import renew


def write(path, revision="0123456789ab"):
    return write_report(path, "Title", machine.provenance() | {"revision": revision})


@pytest.fixture
def commit(tmp_path):
    needs_program("git")

    def add(name):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.org"]
        for command in (["add", name], [*identity, "commit", "--no-gpg-sign", "-m", name]):
            subprocess.run(["git", *command], cwd=tmp_path, check=True, capture_output=True)

    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    return add


def test_only_a_chart_that_is_published_is_replaced(tmp_path):
    new, published = tmp_path / "new", tmp_path / "published"
    for name in ("steps", "deltas"):
        write(new / f"{name}.md")
        (new / f"{name}.png").write_text("new")
    published.mkdir()
    (published / "steps.png").write_text("old")
    for name in ("steps", "deltas"):
        renew.publish(name, new, published)
    assert {path.name: path.read_text() for path in published.glob("*.png")} == {"steps.png": "new"}


def test_a_report_is_current_until_the_plugins_sources_change(tmp_path, commit, monkeypatch):
    monkeypatch.setattr(machine, "ROOT", tmp_path)
    report = tmp_path / "jobs.md"
    commit("src/nccl/a.cc")
    assert not renew.is_current(report)
    for unknown in ("0123456789ab", machine.revision() + "+"):
        write(report, revision=unknown)
        assert not renew.is_current(report)
    write(report, revision=machine.revision())
    for unrelated in ("python/gradwire/a.py", "cli/a.cc", "src/methods/a.cc", "src/nccl/README.md"):
        commit(unrelated)
    for not_linked in ("base/zstd/a.cc", "lossless/repeats/a.cc", "lossless/plan_cache.cc"):
        commit(f"src/{not_linked}")
    assert renew.is_current(report)
    commit("src/transport/b.cc")
    assert not renew.is_current(report)


def test_a_release_needs_only_the_headlines(tmp_path, monkeypatch):
    monkeypatch.setattr(renew, "PUBLISHED", tmp_path)
    monkeypatch.setattr(sys, "argv", ["renew", "--check"])
    with pytest.raises(SystemExit, match=r"^out of date: jobs latency cores clusters$"):
        renew.main()


def test_a_failed_benchmark_keeps_its_report_and_the_others_are_renewed(tmp_path, monkeypatch):
    commands = {"bad": ["bench.record {report} absent"], "good": ["bench.record {report} this"]}
    for name, value in [
        ("REPORTS", commands),
        ("PUBLISHED", tmp_path),
        ("STAGING", tmp_path / "s"),
    ]:
        monkeypatch.setattr(renew, name, value)
    monkeypatch.setattr(renew, "check_conditions", lambda: None)
    monkeypatch.setattr(machine, "is_unchanged_since", lambda commit, _: commit != "0123456789ab")
    old = write(tmp_path / "bad.md")
    args = argparse.Namespace(reports=None, headlines=False, check=False, again=False)
    with pytest.raises(RuntimeError, match=r"bad\.md was not renewed"):
        renew.run(args)
    assert (tmp_path / "bad.md").read_text() == old
    assert "python -m this" in (tmp_path / "good.md").read_text()
    assert renew.chosen_reports(args) == ["bad"]


@pytest.mark.parametrize(
    ("variables", "revision", "message"),
    [
        ({"GRADWIRE_NCCL_COMPRESS": "always"}, "0123456789ab", "unset GRADWIRE_NCCL_COMPRESS"),
        ({"NCCL_SOCKET_NTHREADS": "2"}, "0123456789ab", "unset NCCL_SOCKET_NTHREADS"),
        ({}, "0123456789ab+", "commit the sources"),
    ],
)
def test_other_settings_and_uncommitted_sources_are_refused(variables, revision, message):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "environ", variables)
        patch.setattr(machine, "revision", lambda: revision)
        with pytest.raises(ValueError, match=message):
            renew.check_conditions()


def test_an_interrupted_benchmark_gets_the_time_to_clean_up(tmp_path, monkeypatch):
    (tmp_path / "slow_exit.py").write_text(
        "import os, pathlib, signal, sys, time\n"
        "signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))\n"
        "try:\n"
        "    os.kill(os.getppid(), signal.SIGINT)\n"
        "    time.sleep(30)\n"
        "finally:\n"
        "    time.sleep(0.3)\n"
        "    pathlib.Path(sys.argv[1]).touch()\n"
    )
    program = (
        "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)\n"
        "from bench.nccl import renew\n"
        f"renew.REPORTS['test'] = ['slow_exit {tmp_path}/clean']; renew.measure('test')"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    done = subprocess.run([sys.executable, "-c", program], cwd=renew.ROOT, capture_output=True)
    assert b"KeyboardInterrupt" in done.stderr
    assert (tmp_path / "clean").exists()
