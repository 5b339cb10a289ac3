"""Under .ci/run, a test may not be skipped for lack of root or of an optional package."""

import os
import re
import shutil
import subprocess
import sys

import pytest
from cli_testing import ROOT

TESTS = """
import pytest, skips

@pytest.fixture
def openssl():
    skips.needs_program("no-such-program")

def test_program(openssl): pass

@pytest.mark.skipif(True, reason="needs a build with MPI")
def test_mpi(): pass

def test_root(): pytest.skip("needs root and network namespaces: not permitted")
def test_cgroup(): pytest.skip("needs root and a memory cgroup")
def test_gpu(): pytest.skip("needs a GPU")

@pytest.mark.xfail(reason="needs root")
def test_known_failure(): assert False
"""


@pytest.mark.parametrize(("strict", "failed"), [("0", set()), ("1", {"program", "mpi", "root"})])
def test_only_a_strict_run_fails_for_what_ci_provides(tmp_path, strict, failed):
    for name in ("conftest.py", "tiers.py", "skips.py"):
        shutil.copy(ROOT / "tests" / name, tmp_path)
    (tmp_path / "test_some.py").write_text(TESTS)
    variables = {"GRADWIRE_TEST_STRICT": strict, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-rfE"],
        cwd=tmp_path,
        env=os.environ | variables | {"PYTEST_ADDOPTS": "", "GRADWIRE_TEST_TIERS": "quick"},
        capture_output=True,
        text=True,
    )
    assert set(re.findall(r"(?m)^(?:FAILED|ERROR) test_some.py::test_(\w+)", done.stdout)) == failed
    assert done.returncode == bool(failed), done.stdout
    assert f"{5 - len(failed)} skipped, 1 xfailed" in done.stdout
