""".ci/run, in a checkout whose programs are stubs."""

import os
import re
import shutil
import subprocess

import pytest
from cli_testing import ROOT

STUB = """#!/bin/sh
echo "$0 $* with $GRADWIRE_TEST_TIERS" >> build/calls
case "$0 $*" in $FAILS) echo "the stub fails"; exit 1;; esac
"""
INSTALLS_EXTRAS = """
case "$*" in *integrations*) mkdir -p .venv/lib/python/site-packages/peft-1.dist-info;; esac
"""
PROGRAMS = [
    *("bin/make", "bin/dpkg-query", ".venv/bin/python", "hardware/test.sh"),
    *(f"scripts/{name}.sh" for name in ("setup", "build", "test", "lint")),
    *(f"scripts/test_{name}.sh" for name in ("nccl", "cuda")),
]
ALWAYS = {"packages", "setup", "build", "extras", "test", "lint", "docs"}
CPP = {"asan-build", "asan", "tsan", "mpich", "slow-cpp", "simulator", "hardware"}
ALONE = ["realtime", "nccl-realtime", "cuda-realtime"]
WITH_INPUTS = CPP | {*ALONE, "slow-python", "slow-torch", "pages"}
WITH_INPUTS |= {"nccl", "cuda", "cuda-pages", "networks", "integrations", "federated"}
EXHAUSTIVE = {"clang", "gcc11", "arm", "wheel", "wheel-arm", "cuda-old", "versions", "last-release"}
EXHAUSTIVE |= {"fuzz", "bench", "demo"}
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
    subprocess.run(["git", "init", root], check=True, capture_output=True)
    return root


def ci(root, *arguments, fails="", code=0):
    """Return the stages by the first word of their results."""
    env = {"PATH": f"{root}/bin:{os.environ['PATH']}", "HOME": root.parent, "FAILS": fails}
    command = ["bash", root / ".ci/run", *arguments]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=100)
    assert (done.returncode, bool(done.stderr)) == (code, code == 2), done.stdout + done.stderr
    assert ("the stub fails" in done.stdout) == (code == 1)
    write(root / "build/output", done.stdout)
    found = {}
    for name, result in re.findall(
        r"^(?!total)(\S+)(?: +\d+){3}  (\w+)", done.stdout, re.MULTILINE
    ):
        found.setdefault(result, set()).add(name)
    return found


def after_editing(root, *names, text="changed"):
    """Return the stages that an ordinary run could have skipped, but did not."""
    for name in names:
        write(root / name, text)
    return ci(root)["passed"] - ALWAYS


@pytest.mark.slow
def test_stages_that_have_passed_with_the_same_inputs_are_skipped(checkout):
    assert ci(checkout) == {"passed": ALWAYS | WITH_INPUTS}
    checkout = checkout.rename(checkout.with_name("another clone"))
    assert ci(checkout)["passed"] == ALWAYS
    for text in ("new", "changed"):
        assert after_editing(checkout, "src/base/a.cc", text=text) == WITH_INPUTS
    assert ci(checkout, "--all", fails="*nccl.sh -m not *", code=1).keys() == {"passed", "FAILED"}
    assert ci(checkout)["passed"] == ALWAYS | {"nccl"}
    package = ".venv/lib/python/site-packages/torch-9.dist-info"
    assert after_editing(checkout, package) == WITH_INPUTS - CPP


@pytest.mark.slow
def test_a_fresh_clone_keeps_the_passes_of_a_checkout_that_has_the_extras(checkout):
    write(checkout / "scripts/setup.sh", STUB + INSTALLS_EXTRAS)
    fresh = shutil.copytree(checkout, checkout.with_name("fresh clone"))
    ci(checkout, "extras")
    assert ci(checkout) == {"passed": ALWAYS | WITH_INPUTS}
    assert ci(fresh) == {"passed": ALWAYS, "skipped": WITH_INPUTS}
    calls = (fresh / "build/calls").read_text()
    assert calls.index("make test ") < calls.index("setup.sh integrations")


@pytest.mark.slow
def test_a_change_to_the_product_reruns_every_stage_that_can_run_it(checkout):
    ci(checkout)
    layers = ["nccl", "transport", "lossless", "methods", "store", "new_layer"]
    for folder in ["include/gradwire", "cli", *(f"src/{layer}" for layer in layers)]:
        assert after_editing(checkout, f"{folder}/a.h") == WITH_INPUTS, folder
    assert after_editing(checkout, "python/gradwire/a.py") == WITH_INPUTS - CPP


@pytest.mark.slow
def test_other_files_rerun_only_the_stages_that_read_them(checkout):
    ci(checkout)
    unread = ["CHANGELOG.md", "CONTRIBUTING.md", "bench/results/nccl/shares.md"]
    unread += [f"{folder}/README.md" for folder in ("bench", "hardware", "tests/data")]
    assert after_editing(checkout, *unread) == set()
    for name, readers in {
        "README.md": {"pages", "cuda-pages", "cuda-realtime"},
        "src/README.md": {"pages"},
        "docs/guide/integrations.md": {"pages", "integrations"},
        "hardware/ans/tables.h": {"hardware"},
    }.items():
        assert after_editing(checkout, name) == readers, name


@pytest.mark.slow
def test_no_pass_is_reused_if_the_packages_are_unknown(checkout):
    for _ in range(2):
        assert "skipped" not in ci(checkout, fails="*/dpkg-query *")


@pytest.mark.slow
def test_no_pass_is_reused_outside_a_git_checkout(checkout):
    shutil.rmtree(checkout / ".git")
    for _ in range(2):
        assert "skipped" not in ci(checkout)


@pytest.mark.slow
@pytest.mark.parametrize("stages", [[], ["asan", "slow-torch"]], ids=["every", "named"])
@pytest.mark.parametrize(("flags", "tiers"), [([], "slow"), (["--all"], "slow,exhaustive")])
def test_only_all_adds_the_exhaustive_tier(checkout, flags, tiers, stages):
    passed = ci(checkout, *flags, *stages)["passed"]
    assert passed & EXHAUSTIVE == (EXHAUSTIVE if flags and not stages else set())
    calls = (checkout / "build/calls").read_text().splitlines()
    assert f"scripts/test.sh torch with {tiers}" in calls
    assert f"scripts/test.sh asan with quick,{tiers}" in calls
    (build,) = (call for call in calls if "build.sh asan all" in call)
    assert ("libgradwire_test_cases.a" in build) == (not flags)


@pytest.mark.slow
@pytest.mark.parametrize(("stage", "fails"), [("test", "*/make test"), ("asan", "* asan all *")])
def test_a_failure_hides_no_other_stage(checkout, stage, fails):
    found = ci(checkout, "--all", fails=fails, code=1)
    assert (found.keys(), found["FAILED"]) == ({"passed", "FAILED"}, {stage})


@pytest.mark.slow
def test_a_failed_build_stops_only_the_stages_that_need_it(checkout):
    found = ci(checkout, "--all", fails="* gradwire_product *", code=1)
    assert found["passed"] == {
        "packages",
        "setup",
        "extras",
        "asan-build",
        "clang",
        "gcc11",
        "arm",
        "fuzz",
    }


@pytest.mark.slow
def test_stages_that_need_real_time_run_alone(checkout):
    ci(checkout, "--all")
    events = re.findall(r"^=== ([\w-]+)", (checkout / "build/output").read_text(), re.MULTILINE)
    assert events[-2 * len(ALONE) :] == [name for name in ALONE for _ in ("start", "end")]


def test_a_named_stage_always_runs_with_only_what_it_needs(checkout):
    for _ in range(2):
        assert ci(checkout, "hardware") == {"passed": {"packages", "setup", "build", "hardware"}}
    assert (checkout / "build/calls").read_text().count("hardware/test.sh") == 2
    assert ci(checkout, "hardwear", code=2) == {}
