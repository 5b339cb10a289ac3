"""DataParallel with device tensors, which pass through host buckets."""

import sys

import libtorch_program
import pytest

#: The stand-in enters a process when it imports torch, so Python hosts the C++ tests.
HOST = """
import ctypes, sys, torch
words = [word.encode() for word in sys.argv[1:]]
sys.exit(ctypes.CDLL(sys.argv[1]).main(len(words), (ctypes.c_char_p * (len(words) + 1))(*words)))
"""


@pytest.mark.mpi
@libtorch_program.needs_mpi
def test_the_cxx_tests_pass_on_a_device_that_lags(tmp_path):
    library = libtorch_program.build(tmp_path / "tests.so", "-shared")
    command = [sys.executable, "-c", HOST, library]
    output = libtorch_program.run_tests(
        command, "01", TEST_DEVICE="cuda:0", CUDA_ON_CPU_LAG_US="200"
    )
    assert output.count("[  PASSED  ]") == 2
