"""Builds tests/libtorch against the LibTorch of this interpreter, and runs it under Open MPI."""

import os
import shlex
import shutil
import subprocess
from importlib.util import find_spec
from pathlib import Path

import pytest
from skips import check_marked_mpi

ROOT = Path(__file__).resolve().parents[1]
BUILD = Path(os.environ.get("GRADWIRE_BUILD_DIR", ROOT / "build/release"))
LIBRARIES = [BUILD / "libgradwire_mpi.a", BUILD / "libgradwire.a", "-lzstd"]
TESTS = ("data_parallel_test", "programs_test", "loop_shapes_test", "checkpoint_test")
OPEN_MPI = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "OMPI_MCA_rmaps_base_oversubscribe": "1",
    "OMPI_MCA_hwloc_base_binding_policy": "none",
    "OMPI_MCA_mpi_yield_when_idle": "1",
    "OMPI_MCA_pml": "ob1",
    "OMPI_MCA_btl": "self,vader",
    "OMPI_MCA_btl_vader_single_copy_mechanism": "none",
}

needs_mpi = pytest.mark.skipif(not LIBRARIES[0].exists(), reason="needs a build with MPI")


def _run(*command, **options):
    check_marked_mpi()
    words = list(map(str, command))
    done = subprocess.run(words, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, f"{words}\n{done.stdout}\n{done.stderr}"
    return done.stdout


def build(target, *link_options, names=TESTS):
    torch = Path(find_spec("torch").origin).parent
    compiler, *mpi = shlex.split(_run("mpicxx", "-show"))
    # Through these links, every checkout and environment gives ccache the same paths.
    (view := target.with_name(f"{target.name}.sources")).mkdir()
    for folder in (torch, ROOT / "include", ROOT / "tests"):
        (view / folder.name).symlink_to(folder)
    folders = ["torch/include", "torch/include/torch/csrc/api/include"]
    folders += [word[2:] for word in mpi if word.startswith("-I")]
    options = ["-std=c++20", "-fPIC", "-Wall", "-Wextra", "-Wshadow", "-Wconversion", "-Werror"]
    options += ["-Wno-dangling-else", "-DOMPI_SKIP_MPICXX", "-Iinclude"]
    options += [f"-isystem{folder}" for folder in folders]
    cache = ["ccache"] if shutil.which("ccache") else []
    compiled = [target.with_name(f"{name}.o") for name in names]
    for name, unit in zip(names, compiled, strict=True):
        source = f"tests/libtorch/{name}.cc"
        _run(*cache, compiler, *options, "-c", source, "-o", unit, cwd=view)
    libraries = [*LIBRARIES, "-lgmock", "-lgtest", "-ltorch_cpu", "-lc10"]
    paths = [f"-L{torch}/lib", f"-Wl,-rpath,{torch}/lib"]
    _run("mpicxx", *link_options, *compiled, *paths, *libraries, "-o", target)
    return target


def build_without_libtorch(source, target):
    options = ["-std=c++20", "-Wall", "-Wextra", "-Werror", "-ffp-contract=off"]
    options += ["-DOMPI_SKIP_MPICXX", "-Iinclude"]
    _run("mpicxx", *options, source, *LIBRARIES, "-o", target, cwd=ROOT)
    return target


def launch(command, nodes, **variables):
    """Return the output. nodes: a digit for the node of each rank."""
    ranks = []
    for node in nodes:
        ranks += [":", "-n", 1, "env", f"GRADWIRE_NODE={node}", *command]
    return _run("mpirun", *ranks[1:], env=os.environ | OPEN_MPI | variables, timeout=900)


def run_tests(command, nodes, pattern="*", **variables):
    flags = ["--gtest_brief=1", "--gtest_color=no", f"--gtest_filter={pattern}"]
    return launch([*command, *flags], nodes, **variables)
