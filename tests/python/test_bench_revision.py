"""A benchmark's report describes committed sources on an idle machine."""

import os
import re
import subprocess
import sys

import pytest

from bench.common import machine
from testbed import ROOT

SOURCES = ["src/a.cc", "cli/a.cc", "bench/codec/a.py", "testbed/a.py", "examples/a.cc"]
OTHERS = ["README.md", "bench/README.md", "bench/results/codec/sizes.json", "tests/a.py"]


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    for name in SOURCES + OTHERS:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text("committed")
    git = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org"]
    for arguments in (["init"], ["add", "."], ["commit", "--no-gpg-sign", "--message=a"]):
        subprocess.run([*git, *arguments], cwd=tmp_path, check=True, capture_output=True)
    monkeypatch.setattr(machine, "ROOT", tmp_path)
    monkeypatch.delenv(machine.DRAFT)
    monkeypatch.setattr(machine, "busy_share", lambda: 0.02)
    machine.require_idle_machine.cache_clear()
    return tmp_path


@pytest.mark.parametrize("name", [*SOURCES, "src/new.cc"])
def test_uncommitted_sources_give_only_a_marked_draft(name, checkout, monkeypatch):
    (checkout / name).write_text("edited")
    with pytest.raises(SystemExit, match="uncommitted sources"):
        machine.provenance()
    monkeypatch.setenv(machine.DRAFT, "1")
    assert re.fullmatch(r"[0-9a-f]{12}\+", machine.provenance()["revision"])


def test_a_busy_machine_gives_only_a_marked_draft(checkout, monkeypatch):
    monkeypatch.setattr(machine, "busy_share", lambda: 0.5)
    with pytest.raises(SystemExit, match="takes 50% of the cores"):
        machine.provenance()
    monkeypatch.setenv(machine.DRAFT, "1")
    assert re.fullmatch(r"[0-9a-f]{12}\+", machine.provenance()["revision"])


def test_work_that_ends_soon_or_is_the_benchmarks_own_refuses_nothing(checkout, monkeypatch):
    monkeypatch.setattr(machine, "busy_share", iter([1, 1, 0, *[1] * 10]).__next__)
    assert machine.committed_revision() == machine.committed_revision() == machine.revision()


def test_a_core_that_another_process_spins_on_is_busy(monkeypatch):
    core = {min(os.sched_getaffinity(0))}
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: core)
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as spinner:
        try:
            os.sched_setaffinity(spinner.pid, core)
            assert machine.busy_share() > 0.5
        finally:
            spinner.kill()


def test_pages_tests_and_other_reports_may_be_uncommitted(checkout):
    for name in OTHERS:
        (checkout / name).write_text("edited")
    assert re.fullmatch("[0-9a-f]{12}", machine.provenance()["revision"])


def test_sources_that_an_enclosing_repository_does_not_track_have_no_revision(
    checkout, monkeypatch
):
    (checkout / "unpacked/src").mkdir(parents=True)
    (checkout / "unpacked/src/a.cc").write_text("from an archive")
    monkeypatch.setattr(machine, "ROOT", checkout / "unpacked")
    assert machine.provenance()["revision"] == "unknown"


def test_no_published_report_is_a_draft():
    results = ROOT / "bench/results"
    reports = [*results.rglob("*.md"), *results.rglob("*.json")]
    assert reports
    draft = re.compile(r'revision(": ")? ?([0-9a-f]{12}\+|unknown)')
    assert [path for path in reports if draft.search(path.read_text())] == []
