""".ci/run, in a checkout whose programs are stubs."""

import os
import re
import shutil
import signal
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
#: Like a compiler, it makes each binary from its sources, without their comments.
BUILDS = """
link() {
  file=$1 && shift && mkdir -p "$(dirname "$file")"
  find "$@" -type f ! -name '*.md' -exec grep -Hv '^//' {} + 2>/dev/null | sort >"$file"
}
core=$(find src -mindepth 1 -maxdepth 1 ! -name mpi ! -name nccl)
case "$*" in
  "release gradwire_product "*)
    for name in libgradwire.a libgradwire_files.a; do link build/release/$name $core; done
    link build/release/libgradwire_mpi.a src/mpi include
    link build/release/libnccl-net-gradwire.so src/base src/nccl
    link build/release/gradwire $core cli
    link python/gradwire/_core.abi3.so $core python/bindings;;
  "release all "*)
    link build/release/tests/gradwire_tests $core src/nccl tests/cpp
    link build/release/tests/gradwire_simulator src/base src/nccl tests/simulator
    link build/release/tests/mpi_test $core src/mpi tests/mpi;;
esac
"""
PROGRAMS = [
    *("bin/make", "bin/dpkg-query", ".venv/bin/python", "hardware/test.sh"),
    *(f"scripts/{name}.sh" for name in ("setup", "build", "test", "lint")),
    *(f"scripts/test_{name}.sh" for name in ("nccl", "cuda", "tsan", "oldest_nvcc")),
]
ALWAYS = {"packages", "setup", "build", "test-build", "extras", "test", "lint", "docs"}
CPP = {"asan-build", "asan", "tsan", "slow-cpp", "simulator", "hardware"}
ALONE = ["realtime", "mpi-realtime", "nccl-realtime", "cuda-realtime"]
MPI = {"mpi", "mpi-pages", "mpi-realtime", "cuda-mpi", "without-mpi"}
FROM_SOURCES = {"asan-build", "asan", "tsan"}
WITH_INPUTS = CPP | MPI | {*ALONE, "slow-python", "slow-torch", "pages"}
WITH_INPUTS |= {"nccl", "cuda", "cuda-pages", "networks", "integrations", "federated"}
EXHAUSTIVE = {"clang", "gcc11", "arm", "wheel", "wheel-arm", "versions", "last-release"}
EXHAUSTIVE |= {"fuzz", "bench", "demo", "oldest-nvcc", "mpi-tsan", "mpich"}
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
    write(root / "scripts/build.sh", STUB + BUILDS)
    write(root / "src/base/first.cc", "code")
    subprocess.run(["git", "init", root], check=True, capture_output=True)
    return root


def variables_for(root, fails=""):
    return {"PATH": f"{root}/bin:{os.environ['PATH']}", "HOME": root.parent, "FAILS": fails}


def ci(root, *arguments, fails="", code=0):
    """Return the stages by the first word of their results."""
    command, env = ["bash", root / ".ci/run", *arguments], variables_for(root, fails)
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
    for name, readers in {
        "src/base/a.h": WITH_INPUTS,
        "src/new_layer/a.cc": WITH_INPUTS - {"simulator"},
        "src/nccl/a.cc": WITH_INPUTS - {"hardware"},
        "include/gradwire/a.h": WITH_INPUTS - {"slow-cpp", "simulator"},
        "cli/a.cc": WITH_INPUTS - CPP,
        "python/bindings/a.cc": WITH_INPUTS - CPP,
        "python/gradwire/a.py": WITH_INPUTS - CPP,
        "tests/cpp/a_test.cc": FROM_SOURCES | {"slow-cpp"},
        "tests/simulator/a.cc": {"simulator"},
        "tests/golden/a.gw": WITH_INPUTS,
    }.items():
        assert after_editing(checkout, name) == readers, name


@pytest.mark.slow
def test_a_change_to_mpi_or_libtorch_reruns_only_their_stages(checkout):
    ci(checkout)
    for name, readers in {
        "src/mpi/transport/a.cc": MPI,
        "include/gradwire/averager.h": MPI,
        "tests/mpi/a_test.cc": {"mpi"},
        "include/gradwire/libtorch/a.h": MPI,
        "tests/libtorch/a.cc": MPI,
        "tests/python/test_mpi_jobs.py": MPI,
        "bench/mpi/rank.cc": MPI,
        "examples/libtorch/main.cc": MPI,
    }.items():
        assert after_editing(checkout, name) == readers, name


@pytest.mark.slow
def test_a_change_that_leaves_the_binaries_alone_reruns_only_the_stages_that_compile(checkout):
    ci(checkout)
    assert after_editing(checkout, "src/base/first.cc", text="// new\ncode") == FROM_SOURCES
    assert after_editing(checkout, "src/base/first.cc", text="code") == set()  # Both passes count.


@pytest.mark.slow
def test_no_pass_is_reused_if_a_binary_is_missing(checkout):
    write(checkout / "scripts/build.sh", STUB)
    ci(checkout)
    assert ci(checkout)["skipped"] == FROM_SOURCES


def files_with(pattern, *pathspecs):
    if not (ROOT / ".git").exists():
        pytest.skip("needs a clone")
    command = ["git", "grep", "--untracked", "-lE", pattern, "--", *pathspecs]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert not done.stderr
    return set(done.stdout.split()) - {"tests/python/test_ci.py"}


def test_only_the_stages_for_mpi_get_its_code():
    """The other stages leave that code out of their inputs."""
    tests = "tests/*test_*.py"
    marked = files_with(r"mark\.mpi\b", tests)
    uses = r'gradwire_mpi|libtorch_program|"--install"|bench\.(mpi|libtorch|methods\.tensor_cost)'
    assert files_with(uses, tests) <= marked
    assert {name.split("/")[1] for name in marked} <= {"compatibility", "cuda", "python"}
    assert not marked & files_with(r"mark\.(pages|realtime)", "tests/cuda")
    whole = ["tests/python/test_mpi*", "tests/python/test_libtorch*"]
    assert files_with("def test", *whole) == files_with(
        r"^(pytestmark.*| +pytest.)mark\.mpi", *whole
    )

    folders = ["src", "cli", "include", "python", "fuzz", "hardware", "testbed", "tests/cpp"]
    found = files_with('#include [<"](gradwire/(mpi|averager\\.h|detail|libtorch)|mpi/)', *folders)
    own = re.compile(
        r"src/mpi/|.*\.md$"
        r"|include/gradwire/(mpi(_allreduce)?\.h|averager\.h|detail/|libtorch(\.h|/))"
    )
    assert [name for name in found if not own.match(name)] == []


@pytest.mark.slow
def test_other_files_rerun_only_the_stages_that_read_them(checkout):
    ci(checkout)
    unread = ["CHANGELOG.md", "CONTRIBUTING.md", "bench/results/nccl/shares.md"]
    unread += [f"{folder}/README.md" for folder in ("bench", "hardware", "tests/data")]
    assert after_editing(checkout, *unread) == set()
    for name, readers in {
        "README.md": {"pages", "mpi-pages", "cuda-pages", "cuda-realtime"},
        "src/README.md": {"pages"},
        "docs/guide/integrations.md": {"pages", "mpi-pages", "cuda-pages", "integrations"},
        "docs/guide/mpi.md": {"pages", "mpi-pages"},
        "hardware/ans/tables.h": {"hardware"},
        "tests/python/test_a.py": MPI | {"slow-python", "slow-torch", "pages", "realtime"},
        "tests/cuda/test_a.py": MPI | {"cuda", "cuda-pages", "cuda-realtime"},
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
        "oldest-nvcc",
        "arm",
        "fuzz",
    }


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_an_interrupted_run_stops_its_stages_and_prints_the_table(checkout, number):
    os.mkfifo(pipe := checkout.parent / "pipe")
    write(checkout / "hardware/test.sh", f'#!/bin/sh\nexec sleep 100 >"{pipe}"')
    command = ["env", "--default-signal", "bash", checkout / ".ci/run", "hardware", "realtime"]
    env = variables_for(checkout)
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True) as run:
        with pipe.open() as held:  # It opens when the stage begins, and ends with the stage.
            run.send_signal(number)
            held.read()
        output = run.communicate()[0]
    assert run.returncode == 128 + number
    table = (checkout / "build/ci/summary.txt").read_text()
    assert output.endswith(table)
    for row in (r"build( +\d+){3}  passed", r"hardware( +\d+){2} +-  INTERRUPTED"):
        assert re.search(row, table)
    assert re.search(r"realtime( +-){3}  NOT RUN\n(.*\n)*total( +\d+){3}  FAILED", table)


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
