""".ci/run, in a checkout whose programs are stubs."""

import os
import re
import shutil
import subprocess

import pytest
from cli_testing import ROOT

STUB = """#!/bin/sh
echo "$0 $* with sample $GRADWIRE_TEST_SAMPLE" >> build/calls
case "$0 $*" in $FAILS) echo "the stub fails"; exit 1;; esac
"""
PROGRAMS = [
    *("bin/make", "bin/ctest", "bin/dpkg-query", ".venv/bin/python", "hardware/test.sh"),
    *(f"scripts/{name}.sh" for name in ("setup", "build", "test", "lint")),
    *(f"scripts/test_{name}.sh" for name in ("nccl", "cuda")),
]
ALWAYS = {"packages", "setup", "build", "extras", "test", "lint", "docs"}
CPP = {"asan", "tsan", "slow-cpp", "simulator"}
ALONE = ["realtime", "nccl-realtime", "cuda-realtime", "cuda-pages"]
WITH_INPUTS = CPP | {*ALONE, "slow-python", "slow-torch", "pages"}
WITH_INPUTS |= {"nccl", "cuda", "networks", "integrations"}
OWN_FILES = {"federated": "tests/federated/test_flower.py", "hardware": "hardware/tables.h"}
ONLY_WITH_ALL = {"clang", "gcc11", "wheel", "cuda-old", "last-release", "bench", "demo"}
FOR_RELEASES = ONLY_WITH_ALL | set(OWN_FILES)
pytestmark = pytest.mark.skipif(not shutil.which("git"), reason="needs Git")


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


def commit(root):
    git = ["git", "-C", root, "-c", "user.name=Test", "-c", "user.email=test@example.org"]
    env = {"PATH": os.environ["PATH"], "HOME": root.parent}
    for command in (["init"], ["add", "."], ["commit", "--message=Change"]):
        subprocess.run([*git, *command], env=env, check=True, capture_output=True)
    return subprocess.check_output([*git, "rev-parse", "HEAD"], env=env, text=True)


@pytest.fixture
def checkout(tmp_path):
    shutil.copytree(ROOT / ".ci", (root := tmp_path / "checkout") / ".ci")
    shutil.copy(ROOT / ".gitignore", root)
    for name in PROGRAMS:
        write(root / name, STUB)
    write(root / OWN_FILES["federated"], "released")
    write(root / ".ci/last-release", commit(root))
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
    for name, result in re.findall(r"^(?!total)(\S+) +\d+ +\d+  (\w+)", done.stdout, re.MULTILINE):
        found.setdefault(result, set()).add(name)
    return found


def after_editing(root, *names, text="changed"):
    """Return the stages that an ordinary run could have skipped, but did not."""
    for name in names:
        write(root / name, text)
    return ci(root)["passed"] - ALWAYS


@pytest.mark.slow
def test_stages_that_have_passed_with_the_same_inputs_are_skipped(checkout):
    assert ci(checkout) == {"passed": ALWAYS | WITH_INPUTS, "skipped": FOR_RELEASES}
    checkout = checkout.rename(checkout.with_name("another clone"))
    assert ci(checkout)["passed"] == ALWAYS
    for text in ("new", "changed"):
        assert after_editing(checkout, "src/base/a.cc", text=text) == WITH_INPUTS
    assert ci(checkout, "--all", fails="*nccl.sh -m not *", code=1).keys() == {"passed", "FAILED"}
    assert ci(checkout)["passed"] == ALWAYS | {"nccl"}
    package = ".venv/lib/python/site-packages/torch-9.dist-info"
    assert after_editing(checkout, package) == WITH_INPUTS - CPP


@pytest.mark.slow
def test_a_change_to_the_product_reruns_every_stage_that_can_run_it(checkout):
    ci(checkout)
    layers = ["nccl", "transport", "lossless", "methods", "store", "new_layer"]
    for folder in ["include/gradwire", "cli", *(f"src/{layer}" for layer in layers)]:
        assert after_editing(checkout, f"{folder}/a.h") == WITH_INPUTS, folder
    assert after_editing(checkout, "python/gradwire/a.py") == WITH_INPUTS - CPP


@pytest.mark.slow
def test_pages_and_results_rerun_only_the_stages_that_read_them(checkout):
    ci(checkout)
    unread = ["CHANGELOG.md", "CONTRIBUTING.md"]
    unread += [f"{folder}/README.md" for folder in ("bench", "hardware", "tests/data")]
    assert after_editing(checkout, *unread) == set()
    for name, readers in {
        "README.md": {"pages", "cuda-pages"},
        "src/README.md": {"pages"},
        "docs/guide/frameworks.md": {"pages", "integrations"},
        "bench/results/nccl/shares.md": {"pages"},
    }.items():
        assert after_editing(checkout, name) == readers, name


@pytest.mark.slow
def test_the_changes_since_a_release_do_not_lengthen_a_run_without_caches(checkout):
    names = ["CMakeLists.txt", "pyproject.toml", "scripts/build_wheel.sh", "bench/codec/run.py"]
    names += ["src/transport/a.h", "python/gradwire/torch/_loop/a.py", "tests/last_release/a.py"]
    assert after_editing(checkout, *names) == WITH_INPUTS
    assert "--all runs it" in (checkout / "build/ci/wheel.result").read_text()


@pytest.mark.slow
def test_stages_with_own_files_run_until_they_pass_with_their_changes(checkout):
    for name in OWN_FILES.values():
        assert (ROOT / name).exists()
        write(checkout / name, "changed")
    assert ci(checkout, fails="hardware/*", code=1)["FAILED"] == {"hardware"}
    commit(checkout)
    assert after_editing(checkout, "src/nccl/a.h") & FOR_RELEASES == {"hardware"}
    assert "as in its last pass" in (checkout / "build/ci/federated.result").read_text()
    (checkout / OWN_FILES["federated"]).unlink()
    assert ci(checkout)["passed"] & FOR_RELEASES == {"federated"}


@pytest.mark.slow
def test_no_pass_is_reused_if_the_inputs_and_the_release_are_unknown(checkout):
    write(checkout / ".ci/last-release", "1" * 40)
    for _ in range(2):
        assert ci(checkout, fails="*/dpkg-query *")["skipped"] == ONLY_WITH_ALL


@pytest.mark.slow
def test_no_pass_is_reused_outside_a_git_checkout(checkout):
    shutil.rmtree(checkout / ".git")
    for _ in range(2):
        assert ci(checkout)["skipped"] == ONLY_WITH_ALL


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [[], ["--all"], ["asan", "slow-torch"]], ids=str)
def test_only_a_plain_run_takes_a_sample_of_the_cases(checkout, arguments):
    ci(checkout, *arguments)
    calls = (checkout / "build/calls").read_text()
    assert f"scripts/test.sh slow torch with sample {int(not arguments)}" in calls
    assert ("--label-exclude more" in calls) == (not arguments)


@pytest.mark.slow
@pytest.mark.parametrize(("stage", "fails"), [("test", "*/make test"), ("asan", "* asan all *")])
def test_a_failure_hides_no_other_stage(checkout, stage, fails):
    found = ci(checkout, "--all", fails=fails, code=1)
    assert (found.keys(), found["FAILED"]) == ({"passed", "FAILED"}, {stage})


@pytest.mark.slow
def test_a_failed_build_stops_only_the_stages_that_need_it(checkout):
    found = ci(checkout, "--all", fails="* gradwire_product *", code=1)
    assert found["passed"] == {"packages", "setup", "extras", "asan", "clang", "gcc11"}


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
