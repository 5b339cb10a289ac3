"""A conda environment supplies only the libraries that the system lacks. Folders imitate both."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from cmake_testing import answer, configure

pytestmark = pytest.mark.slow

PROJECT = """
set(CMAKE_CXX_COMPILER_FORCED ON) # This skips CMake's slow checks of the compiler.
enable_language(CXX)
set(CMAKE_EXECUTABLE_FORMAT ELF)
list(PREPEND CMAKE_SYSTEM_PREFIX_PATH ${CMAKE_SOURCE_DIR}/system)
set(FETCHCONTENT_FULLY_DISCONNECTED ON)
include(GradwireFindOrFetch)
gradwire_dependency(tens HEADER tens.h LIBRARY tens URL none SHA256 0
                    DEBIAN tens-dev CONDA include/tens.h lib/libtens.*)
gradwire_dependency(ones HEADER ones.h TARGET ones::ones URL none SHA256 0
                    DEBIAN ones-dev CONDA include/ones.h lib/cmake/ones)
gradwire_require_dependencies()
add_executable(main main.cc)
target_link_libraries(main gradwire_deps::tens gradwire_deps::ones)
"""
MAIN = """
#include <ones.h>
#include <tens.h>
int main() { return *new int(10 * tens() + ONES); }
"""
CONFIG = """
add_library(ones::ones INTERFACE IMPORTED)
get_filename_component(folder ${CMAKE_CURRENT_LIST_DIR}/../../../include ABSOLUTE)
target_include_directories(ones::ones INTERFACE ${folder})
"""
#: The program's exit code has one of these digits for the origin of each library.
DIGITS = {"system": 1, "conda": 2}


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


def compile_library(path, source):
    path.parent.mkdir(parents=True, exist_ok=True)
    command = ["cc", "-xc", "-shared", "-fPIC", f"-Wl,-soname,{path.name}", "-o", path, "-"]
    subprocess.run(command, input=source, text=True, check=True)


def install(prefix, *packages):
    digit = DIGITS[prefix.name]
    if "tens" in packages:  # Each header links only with its own library.
        write(prefix / "include/tens.h", f'#define tens tens{digit}\nextern "C" int tens();\n')
        compile_library(prefix / "lib/libtens.so", f"int tens{digit}() {{ return {digit}; }}")
    if "ones" in packages:
        write(prefix / "include/ones.h", f"#define ONES {digit}\n")
        write(prefix / "lib/cmake/ones/ones-config.cmake", CONFIG)


@pytest.fixture
def conda(tmp_path, monkeypatch):
    """This active environment has both packages, and a libstdc++ that no program can start with."""
    install(prefix := tmp_path / "conda", "tens", "ones")
    compile_library(prefix / "lib/libstdc++.so.6.0.20", "")
    (prefix / "lib/libstdc++.so.6").symlink_to("libstdc++.so.6.0.20")
    (prefix / "bin").mkdir()
    monkeypatch.setenv("CONDA_PREFIX", str(prefix))
    monkeypatch.setenv("PATH", str(prefix / "bin"), prepend=os.pathsep)
    write(tmp_path / "main.cc", MAIN)
    return prefix


@pytest.mark.parametrize(
    ("packages", "origins"), [([], 22), (["tens"], 12), (["ones"], 21), (["tens", "ones"], 11)]
)
def test_each_library_comes_from_the_system_if_it_has_it(tmp_path, conda, packages, origins):
    install(tmp_path / "system", *packages)
    assert configure(tmp_path, PROJECT) is None
    assert answer(tmp_path) == origins


@pytest.mark.parametrize(
    ("name", "value", "origins"),
    [
        ("CMAKE_PREFIX_PATH", "{}", 22),
        ("CPATH", "{}/include", 22),
        ("CXXFLAGS", "-I{}/include", 22),
        ("ones_ROOT", "{}", 12),
    ],
)
def test_an_environment_that_is_named_comes_first(
    tmp_path, conda, monkeypatch, name, value, origins
):
    install(tmp_path / "system", "tens")
    install(other := tmp_path / "other/system", "ones")
    monkeypatch.setenv(name, value.format(conda))
    project = PROJECT.replace("/system)", f"/system {other})")
    assert configure(tmp_path, project) is None
    assert answer(tmp_path) == origins


def test_an_environment_that_has_the_users_mpi_comes_first(tmp_path, conda):
    install(tmp_path / "system", "tens", "ones")
    write(conda / "bin/mpicxx", "")
    assert configure(tmp_path, PROJECT) is None
    assert answer(tmp_path) == 22


def test_an_environment_supplies_several_shared_libraries(tmp_path, conda):
    project = PROJECT
    for name in ("second", "third"):
        write(conda / f"include/{name}.h", "")
        compile_library(conda / f"lib/lib{name}.so", "")
        project += f"gradwire_dependency({name} HEADER {name}.h LIBRARY {name} URL none SHA256 0 "
        project += f"CONDA include/{name}.h lib/lib{name}.so)\n"
    assert configure(tmp_path, project + "gradwire_require_dependencies()") is None


def test_a_build_folder_outlives_its_environment(tmp_path, conda, monkeypatch):
    assert configure(tmp_path, PROJECT) is None
    monkeypatch.delenv("CONDA_PREFIX")
    assert configure(tmp_path, PROJECT) is None
    assert answer(tmp_path) == 22
    shutil.rmtree(conda)
    assert "apt-get install tens-dev ones-dev" in configure(tmp_path, PROJECT)
    install(tmp_path / "system", "tens", "ones")
    assert configure(tmp_path, PROJECT) is None
    assert answer(tmp_path) == 11


def test_an_installed_program_starts_without_the_build_folder(tmp_path, conda):
    rules = "gradwire_install_with_conda_libraries(main)\ninstall(TARGETS main)\n"
    assert configure(tmp_path, PROJECT + rules, CMAKE_INSTALL_PREFIX=tmp_path / "own") is None
    subprocess.run(["cmake", "--build", tmp_path / "build", "--target", "install"], check=True)
    shutil.rmtree(tmp_path / "build")
    assert subprocess.call(tmp_path / "own/bin/main") == 22


def test_the_mpi_that_comes_first_on_the_path_wins(tmp_path, conda, monkeypatch):
    wrapper = shutil.which("mpicxx") or pytest.skip("needs MPI")
    monkeypatch.setenv("PATH", str(Path(wrapper).parent), prepend=os.pathsep)
    for name in ("mpicxx", "mpiexec"):
        write(conda / "bin" / name, "#!/bin/sh\nexit 1\n")
    write(conda / "include/mpi.h", "#error This is the environment's MPI.\n")
    write(tmp_path / "main.cc", "#include <mpi.h>" + MAIN)
    project = re.sub("set.CMAKE_CXX_COMPILER_FORCED.*", "", PROJECT)
    project += "find_package(MPI REQUIRED)\ntarget_link_libraries(main MPI::MPI_CXX)\n"
    assert configure(tmp_path, project) is None
    assert answer(tmp_path) == 22
