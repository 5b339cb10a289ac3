"""Runs tests/file_faults, which fails or kills commands at each of their file-system calls."""

import os
import platform
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
@pytest.mark.exhaustive(except_for=["sample"])
@pytest.mark.parametrize("options", [["--sample", "30"], []], ids=["sample", "all"])
def test_no_failed_system_call_and_no_kill_costs_a_file(options):
    if platform.machine() != "x86_64" or subprocess.call(["unshare", "-mu", "true"]) != 0:
        pytest.skip("needs x86-64, and root's right to create namespaces")
    command = [sys.executable, "-m", "file_faults", *options]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
