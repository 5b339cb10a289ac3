"""The programs in examples/ build against an installed gradwire and run; so does the manual."""

from __future__ import annotations

import os
import re
import shutil
import sys
from pathlib import Path

import pytest
from pages import Snippet, install, run, run_page, snippets

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "examples"
pytestmark = pytest.mark.mpi  # An installation includes that library.

ASKS_FOR_MPI = """
cmake_minimum_required(VERSION 3.24)
project(app CXX)
find_package(gradwire REQUIRED OPTIONAL_COMPONENTS mpi)
if(TARGET gradwire::mpi)
  message(STATUS "gradwire has the component")
endif()
"""


def has_mpi(prefix: Path) -> bool:
    return any(prefix.glob("lib*/**/libgradwire_mpi.*"))


@pytest.fixture(scope="module")
def prefix(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return install(tmp_path_factory.mktemp("prefix"))


@pytest.fixture(scope="module")
def programs(prefix: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("examples")
    # A copy outside the checkout can use nothing but the installed library.
    source = shutil.copytree(EXAMPLES, tmp_path_factory.mktemp("copy") / "examples")
    configure = ["cmake", "-S", str(source), "-B", str(folder), f"-DCMAKE_PREFIX_PATH={prefix}"]
    run(configure)
    targets = ["c_round_trip", "cpp_round_trip"]  # test_mpi_train.py builds the largest one.
    targets += ["mpi_average"] if has_mpi(prefix) else []
    run(["cmake", "--build", str(folder), "--target", *targets])
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("name", ["c_round_trip", "cpp_round_trip"])
def test_an_example_builds_against_the_installed_library_and_runs(programs, name: str) -> None:
    output = run([str(programs / name)])
    assert "every bit came back" in output
    assert "DIFFERENT" not in output


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [1, 3])
def test_the_mpi_example_averages_alike_on_all_ranks(programs, ranks: int) -> None:
    if not (programs / "mpi_average").exists():
        pytest.skip("gradwire was built without MPI")
    allowed = {f"OMPI_{name}": "1" for name in ("ALLOW_RUN_AS_ROOT", "ALLOW_RUN_AS_ROOT_CONFIRM")}
    environment = {**os.environ, **allowed, "OMPI_MCA_rmaps_base_oversubscribe": "1"}
    command = ["mpirun", "-n", str(ranks), str(programs / "mpi_average")]
    output = run(command, env=environment, timeout=120)
    assert "all ranks have the same bits, near those of MPI_Allreduce" in output
    assert "DIFFERENT" not in output


def test_the_python_example_runs() -> None:
    output = run([sys.executable, str(EXAMPLES / "python_round_trip.py")])
    assert "every bit came back" in output


def test_every_example_is_tested() -> None:
    names = {path.name for path in EXAMPLES.iterdir() if not path.name.startswith((".", "_"))}
    assert names == {
        "demo.py",
        "demo_nccl.py",
        "diloco.py",
        "finetune.py",
        "fsdp2.py",
        "CMakeLists.txt",
        "c_round_trip.c",
        "cpp_round_trip.cc",
        "cuda_train",
        "libtorch",
        "mpi_average.cc",
        "mpi_train",
        "python_round_trip.py",
        "trainer.py",
        "compress_files.py",
        "lossy_methods.py",
        "weight_sync.py",
        "flower",
        "torchft_replicas.py",
    }


def test_the_installed_headers_are_the_public_ones(prefix: Path) -> None:
    installed, public = (
        {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}
        for folder in (prefix / "include/gradwire", ROOT / "include/gradwire")
    )
    with_mpi = {
        name for name in public if name.startswith(("mpi", "averager.h", "detail", "libtorch"))
    }
    left_out = set() if has_mpi(prefix) else with_mpi
    assert installed == public - left_out


def test_the_installed_headers_include_none_that_is_left_out(prefix: Path) -> None:
    headers = prefix / "include"
    text = "".join(path.read_text() for path in headers.rglob("*.h"))
    included = set(re.findall(r'(?m)^#include [<"](gradwire/.*|mpi\.h)[>"]', text))
    absent = {name for name in included if not (headers / name).exists()}
    assert absent == ({"mpi.h"} if has_mpi(prefix) else set())


@pytest.mark.slow
def test_the_component_for_mpi_is_found_only_if_it_is_installed(prefix, tmp_path) -> None:
    (tmp_path / "CMakeLists.txt").write_text(ASKS_FOR_MPI)
    command = ["cmake", "-S", tmp_path, "-B", tmp_path / "build", f"-DCMAKE_PREFIX_PATH={prefix}"]
    assert ("has the component" in run(command)) == has_mpi(prefix)


def test_the_manual_teaches_every_public_header() -> None:
    table = (ROOT / "docs/reference/api.md").read_text().split("## Headers")[1].split("\n## ")[0]
    public = {path.name for path in (ROOT / "include/gradwire").glob("*.h")}
    assert {name for name in table.split("`") if name.endswith(".h")} == public


# --- README.md -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "page",
    [
        "README.md",
        "docs/guide/files.md",
        "docs/guide/tensors.md",
        "docs/guide/weight-sync.md",
        "docs/papers/codec.md",
        "docs/reference/api.md",
    ],
)
def test_the_snippets_of_the_manual_run(page: str, prefix: Path, tmp_path: Path) -> None:
    run_page(ROOT / page, prefix, tmp_path)


def test_snippets_are_found_unless_they_are_marked() -> None:
    text = (
        "# x\n```python\na = 1\n```\n\n<!-- not run: needs a network -->\n```sh\nexit 1\n```\n"
        "```text\nno code\n```\n```sh\ntrue\n```\n"
    )
    assert snippets(text) == [Snippet(2, "python", "a = 1\n"), Snippet(13, "sh", "true\n")]
