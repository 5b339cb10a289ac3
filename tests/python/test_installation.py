"""Other projects find and link the C and C++ library. These tests reuse the built library."""

import json
import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path

import cmake_testing
import gradwire
import numpy as np
import pytest
from pages import flags_of
from skips import needs_program

pytestmark = [pytest.mark.slow, pytest.mark.mpi]

ROOT = Path(__file__).resolve().parents[2]
BUILD = Path(os.environ.get("GRADWIRE_BUILD_DIR", ROOT / "build" / "release"))
VERSION = re.search(r'(?m)^version = "(.*)"', (ROOT / "pyproject.toml").read_text())[1]

PROGRAM = """
#include <gradwire/gradwire.h>
#include <stdio.h>
#if GRADWIRE_VERSION_NUMBER < 900
#error "the preprocessor does not know the version"
#endif
int main(void) {
  gradwire_compressor* compressor;
  printf("%s %s %d", gradwire_version(), GRADWIRE_VERSION_STRING, GRADWIRE_VERSION_NUMBER);
  /* This throws and catches an exception inside the library, which needs the C++ runtime. */
  return gradwire_compressor_new("level=99", &compressor) != GRADWIRE_INVALID_ARGUMENT;
}
"""
APPLICATION = """
project(app C)
find_package(gradwire 0.1 REQUIRED)
add_executable(app app.c)
target_link_libraries(app PRIVATE gradwire::gradwire)
"""
PARENT = f"""
project(parent C CXX)
add_subdirectory("{ROOT}" gradwire)
add_library(parent INTERFACE)
target_link_libraries(parent INTERFACE gradwire::gradwire)
if(GRADWIRE_INSTALL)
  install(TARGETS parent EXPORT parentTargets)
  install(EXPORT parentTargets DESTINATION share/parent)
endif()
"""
STUB_COMPILER = """
for word; do
  case $last in -o) object=$word ;; -MF) rules=$word ;; esac
  last=$word
done
cp "$(dirname "$0")/stub.o" "$object" && echo "$object:" >"$rules"
"""
READER = """
#include <gradwire/compress.h>

#include <fstream>
#include <iostream>

int main() {
  std::ifstream file("frame");
  const std::vector<std::uint8_t> frame{std::istreambuf_iterator<char>(file), {}};
  std::cout << gradwire::decompress(frame).data.size();
}
"""


def run(*command, **options):
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, f"{command}\n{done.stdout[-2000:]}\n{done.stderr[-2000:]}"
    return done.stdout


def configure(folder, text, *options):
    (folder / "CMakeLists.txt").write_text("cmake_minimum_required(VERSION 3.24)" + text)
    run("cmake", "-GNinja", "-S", folder, "-B", folder / "build", *options)
    return folder / "build"


def check_program(path):
    major, minor, patch = map(int, VERSION.split("."))
    assert run(path) == f"{VERSION} {VERSION} {major * 10000 + minor * 100 + patch}"


def check_pkg_config(prefix, folder):
    needs_program("pkg-config")
    [package] = prefix.rglob("pkgconfig/gradwire.pc")
    environment = os.environ | {"PKG_CONFIG_PATH": str(package.parent)}
    assert run("pkg-config", "--modversion", "gradwire", env=environment).strip() == VERSION
    flags = shlex.split(run("pkg-config", "--cflags", "--libs", "gradwire", env=environment))
    (folder / "app.c").write_text(PROGRAM)
    run("cc", "-std=c99", "-pedantic-errors", "app.c", *flags, "-o", "app", cwd=folder)
    check_program(folder / "app")


@pytest.fixture(scope="module")
def prefix(tmp_path_factory):
    """An installation that has been moved, so that no absolute path in it is valid."""
    if not (BUILD / "CMakeCache.txt").exists():
        pytest.skip("no build to install: run `make build`")
    folder = tmp_path_factory.mktemp("installation")
    run("cmake", "--install", BUILD, "--component", "library", "--prefix", folder / "first")
    return (folder / "first").rename(folder / "moved")


def test_a_cmake_project_in_plain_c_links(prefix, tmp_path):
    (tmp_path / "app.c").write_text(PROGRAM)
    build = configure(tmp_path, APPLICATION, f"-DCMAKE_PREFIX_PATH={prefix}")
    run("cmake", "--build", build)
    check_program(build / "app")


def test_a_c_program_links_with_the_flags_of_pkg_config(prefix, tmp_path):
    check_pkg_config(prefix, tmp_path)


def test_a_static_program_reads_a_frame_that_needs_zstd(prefix, tmp_path):
    rows = np.tile(np.random.default_rng(0).random(256, np.float32), (1024, 1))
    frame = gradwire.compress(rows)
    assert b"\x28\xb5\x2f\xfd" in frame  # zstd's magic number
    (tmp_path / "frame").write_bytes(frame)
    (tmp_path / "app.cc").write_text(READER)
    run("c++", "-std=c++20", "-static", "app.cc", *flags_of(prefix), "-o", "app", cwd=tmp_path)
    (tmp_path / "libzstd.so.1").touch()  # This hides the system's.
    assert run(tmp_path / "app", cwd=tmp_path, env={"LD_LIBRARY_PATH": "."}) == str(rows.nbytes)


def test_a_parent_project_installs_gradwire_only_if_it_asks(prefix, tmp_path):
    installed = tmp_path / "installed"
    build = configure(tmp_path, PARENT, "-DCMAKE_INSTALL_LIBDIR:PATH=lib/nested")
    run("cmake", "--install", build, "--prefix", installed)
    assert not installed.exists()

    configure(tmp_path, PARENT, "-DGRADWIRE_INSTALL=ON")
    shutil.copy(next(prefix.rglob("libgradwire.a")), build / "gradwire")  # instead of compiling it
    run("cmake", "--install", build, "--prefix", installed)
    assert "gradwire::gradwire" in (installed / "share/parent/parentTargets.cmake").read_text()
    assert (installed / "lib/nested/cmake/gradwire/gradwireConfig.cmake").exists()
    check_pkg_config(installed, tmp_path)


def macros_and_level(build, folder):
    """Return what the compiler defines for a source of that folder, and its last -O."""
    units = json.loads((build / "compile_commands.json").read_text())
    command = next(unit["command"] for unit in units if folder in unit["file"])
    flags = [word for word in shlex.split(command) if re.match("-[OfD]", word)]
    macros = run("c++", *flags, "-E", "-dM", "-xc++", os.devnull)
    return macros, ["-O0", *(flag for flag in flags if flag.startswith("-O"))][-1]


@pytest.mark.parametrize(
    ("build_type", "flags", "level"),
    [
        ("", "", "-O3"),
        ("RelWithDebInfo", "-ffinite-math-only", "-O3"),
        ("MinSizeRel", "", "-O3"),
        ("Release", "-Ofast -ffast-math", "-O3"),
        ("Debug", "-ffast-math", "-O0"),
    ],
)
def test_a_parent_project_gets_a_fast_library_that_sees_nan(tmp_path, build_type, flags, level):
    (tmp_path / "own.cc").touch()
    text = PARENT.replace("add_subdirectory", f"add_compile_options({flags})\nadd_subdirectory")
    options = [f"-DCMAKE_BUILD_TYPE={build_type}", "-DCMAKE_EXPORT_COMPILE_COMMANDS=ON"]
    build = configure(tmp_path, text + "add_library(own own.cc)", *options)
    for folder in ("/src/lossless/", "/src/lossy/"):
        macros, found = macros_and_level(build, folder)
        assert found == level
        assert "__FINITE_MATH_ONLY__ 0" in macros
        assert ("NDEBUG" in macros) == (build_type != "Debug")
    macros, found = macros_and_level(build, "own.cc")
    assert ("__FINITE_MATH_ONLY__ 1" in macros) == bool(flags)
    assert build_type or found == "-O0"


def test_fast_math_in_the_flags_of_a_build_of_its_own_is_turned_off(tmp_path):
    options = ["-DCMAKE_CXX_FLAGS=-ffast-math", "-DGRADWIRE_CLI=OFF", "-DGRADWIRE_MPI=OFF"]
    run("cmake", "-GNinja", "-S", ROOT, "-B", tmp_path, *options)
    assert "__FINITE_MATH_ONLY__ 0" in macros_and_level(tmp_path, "/src/lossy/")[0]


def test_a_wheel_ignores_the_request_for_a_shared_library(tmp_path):
    text = "include(GradwireDefaults)\nif(BUILD_SHARED_LIBS)\nmessage(FATAL_ERROR shared)\nendif()"
    assert "shared" in cmake_testing.configure(tmp_path, text, BUILD_SHARED_LIBS="ON")
    assert cmake_testing.configure(tmp_path, text, BUILD_SHARED_LIBS="ON", SKBUILD=2) is None


def test_a_shared_build_finds_its_library_in_any_prefix(tmp_path, monkeypatch):
    """The rules for linking and installing are the real ones, but every object is a stub."""
    monkeypatch.delenv("LD_LIBRARY_PATH", raising=False)
    (tmp_path / "stub.c").write_text("__attribute__((weak)) int main(void) { return 0; }")
    run("cc", "-c", "-fPIC", "stub.c", cwd=tmp_path)
    (tmp_path / "stub.sh").write_text(STUB_COMPILER)
    build = tmp_path / "build"
    options = ["-GNinja", "-DBUILD_SHARED_LIBS=ON", "-DCMAKE_UNITY_BUILD=ON"]
    options += [f"-DCMAKE_CXX_COMPILER_LAUNCHER=sh;{tmp_path}/stub.sh"]
    monkeypatch.setenv("LDFLAGS", "-Wl,--no-as-needed")  # The stubs call no library.
    for index, libdir in enumerate(["lib", "lib/nested", tmp_path / "absolute"]):
        run("cmake", "-S", ROOT, "-B", build, *options, f"-DCMAKE_INSTALL_LIBDIR:PATH={libdir}")
        run("cmake", "--build", build)
        run("cmake", "--install", build, "--prefix", tmp_path / "first")
        moved = (tmp_path / "first").rename(tmp_path / f"moved {index}")
        run(moved / "bin/gradwire")
        for path in [moved / "bin/gradwire", *(moved / libdir).glob("libgradwire_*.so")]:
            found = re.search(r"libgradwire\.so\S* => (.*) \(", run("ldd", path))
            assert found, path
            assert Path(found[1]).parent.samefile(moved / libdir)
        assert "libgradwire" not in run("ldd", moved / "lib/gradwire/libnccl-net-gradwire.so")
