"""The public interface of every release with a snapshot is still there."""

import os
import shutil
import subprocess
from importlib.util import find_spec
from pathlib import Path

import pytest
from cli_testing import ROOT
from compatibility import signatures, specs
from compatibility.releases import SNAPSHOTS, interface, snapshots_since

MPI_HEADERS = {"mpi.h", "averager.h", "libtorch.h"}
#: These have gone with their warnings, as the changelog says.
REMOVED = ("SpecInfo::dropped_defaults", "SpecInfo::states_momentum")


@snapshots_since("0.1.0")
def test_released_python_calls_still_bind(release):
    signatures.check_calls_bind(interface(release)["python"])


@snapshots_since("0.1.0")
def test_released_specs_still_parse(release):
    for spec in interface(release)["specs"]:
        specs.check(spec)


@pytest.mark.slow
@snapshots_since("0.1.0")
def test_released_flags_are_still_listed(release):
    for command, released in interface(release)["flags"].items():
        assert set(released) - set(signatures.flags(command)) == set(), command


@pytest.mark.slow
@snapshots_since("0.1.0")
@pytest.mark.exhaustive(except_for=["0.1.0", SNAPSHOTS[-1]])
def test_released_c_and_cxx_calls_still_compile(release, tmp_path):
    headers, compiler = dict(interface(release)["headers"]), shutil.which("mpicxx")
    libtorch = libtorch_flags() if "libtorch.h" in headers else []
    if not libtorch:
        headers.pop("libtorch.h", None)
    if not compiler:
        headers = {name: uses for name, uses in headers.items() if name not in MPI_HEADERS}
    source = [
        *(f"#include <gradwire/{name}>" for name in headers),
        "#define USE(...) static_assert(sizeof(std::type_identity<__VA_ARGS__>));",
        "template <typename T> T arg();",
        "namespace gradwire::mpi {",
        # The recording spells these two without their namespace.
        "using versioning::Index, versioning::VersionFile;" * ("continuation.h" in headers),
        *(
            line
            for lines in headers.values()
            for line in lines
            if not any(r in line for r in REMOVED)
        ),
        "}",
    ]
    check_compiles(source, tmp_path, compiler, libtorch)


@pytest.mark.slow
def test_a_plan_still_unpacks_into_its_four_released_members(tmp_path):
    """The snapshot allows further members, but a structured binding must name them all."""
    source = [
        "#include <gradwire/store.h>",
        "constexpr bool keeps_order(const gradwire::versioning::Plan& plan) {",
        "  const auto& [version, base, needs_anchor, tag] = plan;",
        "  return &version == &plan.version && &base == &plan.base &&",
        "         &needs_anchor == &plan.needs_anchor && &tag == &plan.tag;",
        "}",
        "extern const gradwire::versioning::Plan plan;",
        "static_assert(keeps_order(plan));",
    ]
    check_compiles(source, tmp_path)


def libtorch_flags():
    """Return the flags for the headers in pip's torch, or none if it is not installed."""
    if not (torch := find_spec("torch")):
        return []
    include = Path(torch.origin).with_name("include")
    return [f"-isystem{include}", f"-isystem{include}/torch/csrc/api/include"]


def check_compiles(source, tmp_path, compiler=None, flags=()):
    (tmp_path / "uses.cc").write_text("\n".join(source))
    command = [compiler or os.environ.get("CXX", "c++"), "-std=c++20", "-fsyntax-only"]
    command += [
        "-DOMPI_SKIP_MPICXX",
        "-fmax-errors=5",
        f"-I{ROOT / 'include'}",
        *flags,
        tmp_path / "uses.cc",
    ]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
