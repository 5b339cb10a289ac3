"""How CMake finds, fetches or reports the C++ dependencies. Nothing here uses the network."""

import hashlib
import shutil
from pathlib import Path

import pytest
from cmake_testing import answer, configure

TOY = """
enable_language(C)
include(GradwireFindOrFetch)
gradwire_dependency(toy HEADER toy.h DEBIAN libtoy-dev RPM toy-devel URL ${URL}
                    SHA256 ${SHA256} INCLUDE include SOURCES *.c DEFINES ANSWER=42)
gradwire_require_dependencies()
add_executable(main main.c)
target_link_libraries(main gradwire_deps::toy)
"""


@pytest.fixture
def release(tmp_path):
    (tmp_path / "main.c").write_text("#include <toy.h>\nint main(void) { return toy(); }\n")
    (tmp_path / "toy-1/include").mkdir(parents=True)
    (tmp_path / "toy-1/include/toy.h").write_text("int toy(void);\n")
    (tmp_path / "toy-1/toy.c").write_text("int toy(void) { return ANSWER; }\n")
    archive = Path(shutil.make_archive(tmp_path / "toy", "gztar", tmp_path, "toy-1"))
    return {"URL": archive.as_uri(), "SHA256": hashlib.sha256(archive.read_bytes()).hexdigest()}


@pytest.mark.slow
def test_a_release_is_verified_and_downloaded_once(tmp_path, release):
    error = configure(tmp_path, TOY, **release | {"URL": release["URL"] + ".missing"})
    assert "cannot download" in error
    assert "apt-get install libtoy-dev" in error
    assert "expected 0000" in configure(tmp_path, TOY, **release | {"SHA256": "0" * 64})
    assert configure(tmp_path, TOY, **release) is None
    (tmp_path / "toy.tar.gz").unlink()
    assert configure(tmp_path, TOY) is None
    assert answer(tmp_path) == 42


@pytest.mark.slow
def test_a_source_folder_beats_the_system_which_beats_the_release(tmp_path, release):
    (tmp_path / "system").mkdir()
    (tmp_path / "system/toy.h").write_text("#define toy() 7\n")
    assert configure(tmp_path, TOY, **release, CMAKE_INCLUDE_PATH=tmp_path / "system") is None
    assert answer(tmp_path) == 7
    assert "toy.h is missing" in configure(tmp_path, TOY, FETCHCONTENT_SOURCE_DIR_TOY=tmp_path)
    assert configure(tmp_path, TOY, FETCHCONTENT_SOURCE_DIR_TOY=tmp_path / "toy-1") is None
    assert answer(tmp_path) == 42


def test_headers_that_cannot_be_downloaded_are_named(tmp_path):
    offline = {"GRADWIRE_SYSTEM_PACKAGES": "OFF", "FETCHCONTENT_FULLY_DISCONNECTED": "ON"}
    error = configure(tmp_path, "include(GradwireDependencies)", GRADWIRE_NCCL="ON", **offline)
    assert "openssl/ssl.h is not installed" in error
    assert "libssl-dev" in error


def test_one_error_names_every_missing_package(tmp_path):
    offline = {"GRADWIRE_SYSTEM_PACKAGES": "OFF", "FETCHCONTENT_FULLY_DISCONNECTED": "ON"}
    error = configure(tmp_path, "include(GradwireDependencies)", GRADWIRE_CLI="ON", **offline)
    assert "apt-get install libfmt-dev libxxhash-dev nlohmann-json3-dev libzstd-dev" in error
    assert "libzstd-dev libcli11-dev" in error
    assert "dnf install fmt-devel xxhash-devel json-devel libzstd-devel cli11-devel" in error
    assert "conda env create -f environment.yml" in error
