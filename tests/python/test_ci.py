""".ci/run, in a checkout whose programs are stubs."""

import os
import re
import shutil
import subprocess

import pytest
from cli_testing import ROOT

STUB = """#!/bin/sh
echo "$0 $*" >> build/calls
case "$0 $*" in $FAILS) echo "the stub fails"; exit 1;; esac
"""
PROGRAMS = [
    *("bin/make", "bin/ctest", "bin/dpkg-query", ".venv/bin/python", "hardware/test.sh"),
    *(f"scripts/{name}.sh" for name in ("setup", "build", "test", "lint")),
]
SKIPPABLE = {
    "clang",
    "gcc11",
    "cuda",
    "hardware",
    "wheel",
    "integrations",
    "federated",
    "bench",
    "demo",
}
pytestmark = pytest.mark.skipif(not shutil.which("git"), reason="needs Git")


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


@pytest.fixture
def checkout(tmp_path):
    shutil.copytree(ROOT / ".ci", (root := tmp_path / "checkout") / ".ci")
    shutil.copy(ROOT / ".gitignore", root)
    for name in PROGRAMS:
        write(root / name, STUB)
    subprocess.run(["git", "init", "--quiet", root], check=True)
    return root


def ci(root, *arguments, fails="", code=0):
    """Return the stages by the first word of their results."""
    env = {"PATH": f"{root}/bin:{os.environ['PATH']}", "HOME": root.parent, "FAILS": fails}
    command = ["bash", root / ".ci/run", *arguments]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=100)
    assert (done.returncode, bool(done.stderr)) == (code, code == 2), done.stdout + done.stderr
    assert ("the stub fails" in done.stdout) == (code == 1)
    found = {}
    for name, result in re.findall(r"^(?!total)(\S+) +\d+ +\d+  (\w+)", done.stdout, re.MULTILINE):
        found.setdefault(result, set()).add(name)
    return found


def test_only_stages_that_have_passed_with_the_same_inputs_are_skipped(checkout):
    assert ci(checkout).keys() == {"passed"}
    checkout = checkout.rename(checkout.with_name("another clone"))
    assert ci(checkout)["skipped"] == SKIPPABLE
    for text in ("new", "changed"):
        write(checkout / "src/nccl/plugin.cc", text)
        assert ci(checkout)["skipped"] == SKIPPABLE - {"clang", "gcc11", "cuda", "wheel"}
    assert ci(checkout, "--all", fails="hardware/*", code=1).keys() == {"passed", "FAILED"}
    assert ci(checkout)["skipped"] == SKIPPABLE - {"hardware"}
    write(checkout / ".venv/lib/python/site-packages/torch-9.dist-info", "")
    assert ci(checkout).keys() == {"passed"}


def test_nothing_is_skipped_if_the_inputs_are_unknown(checkout):
    for _ in range(2):
        assert ci(checkout, fails="*/dpkg-query *").keys() == {"passed"}


@pytest.mark.parametrize(("stage", "fails"), [("test", "*/make test"), ("asan", "* asan all *")])
def test_a_failure_hides_no_other_stage(checkout, stage, fails):
    found = ci(checkout, fails=fails, code=1)
    assert (found.keys(), found["FAILED"]) == ({"passed", "FAILED"}, {stage})


def test_a_failed_build_stops_only_the_stages_that_need_it(checkout):
    found = ci(checkout, fails="* gradwire_product *", code=1)
    assert found["passed"] == {"packages", "setup", "extras", "asan", "clang", "gcc11"}


def test_a_named_stage_always_runs_with_only_what_it_needs(checkout):
    for _ in range(2):
        assert ci(checkout, "hardware") == {"passed": {"packages", "setup", "build", "hardware"}}
    assert (checkout / "build/calls").read_text().count("hardware/test.sh") == 2
    assert ci(checkout, "hardwear", code=2) == {}
