"""Nodes that share a build folder get the same compiler flags, so that none compiles it again."""

from pathlib import Path

import pytest
from cmake_testing import configure

# The function replaces CMake's own command, to imitate a machine with four cores.
PROJECT = """
function(cmake_host_system_information _ result _ key)
  set(${result} 4 PARENT_SCOPE)
  if(key MATCHES MEMORY)
    set(${result} ${MEMORY_MIB} PARENT_SCOPE)
  endif()
endfunction()
set(CMAKE_CXX_COMPILER_ID GNU)
set(CMAKE_CXX_COMPILER_VERSION 12)
set(CMAKE_UNITY_BUILD ON)
include(GradwireDefaults)
get_directory_property(options COMPILE_OPTIONS)
file(WRITE ${CMAKE_BINARY_DIR}/flags "${CMAKE_CXX_FLAGS};${options}")
"""


@pytest.mark.parametrize("heap_of_ci", ["", "4096"])
def test_the_flags_do_not_follow_the_machines_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, heap_of_ci: str
) -> None:
    monkeypatch.setenv("CI_GCC_HEAP_KIB", heap_of_ci)
    flags = set()
    for gibibytes in (2, 16, 512):
        assert configure(tmp_path, PROJECT, MEMORY_MIB=gibibytes * 1024) is None
        flags.add((tmp_path / "build/flags").read_text())
    assert len(flags) == 1
    assert (f"ggc-min-heapsize={heap_of_ci}" in flags.pop()) == bool(heap_of_ci)
