"""GRADWIRE_TEST_TIERS, which chooses the tests of a run."""

import os
import re
import shutil
import subprocess
import sys

import pytest
from cli_testing import ROOT

TESTS = """
import pytest

def test_plain(): pass

@pytest.mark.realtime
def test_timed(): pass

@pytest.mark.exhaustive
def test_long(): pass

@pytest.mark.slow
@pytest.mark.exhaustive(except_for=["1"])
@pytest.mark.parametrize("case", range(3))
def test_cases(case): pass
"""
QUICK, SLOW = {"plain"}, {"timed", "cases[1]", "on_cuda"}
EXHAUSTIVE = {"long", "cases[0]", "cases[2]"}
pytestmark = pytest.mark.slow


@pytest.fixture
def collect(tmp_path):
    (tmp_path / "tests/cuda").mkdir(parents=True)
    for name in ("pyproject.toml", "tests/conftest.py", "tests/tiers.py", "tests/skips.py"):
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "tests/cuda/test_other.py").write_text("def test_on_cuda(): pass")

    def collect(tiers, arguments=("tests/test_some.py", "tests/cuda"), text=TESTS, strict="1"):
        (tmp_path / "tests/test_some.py").write_text(text)
        command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", *arguments]
        env = os.environ | {"GRADWIRE_TEST_TIERS": tiers, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        env["GRADWIRE_TEST_STRICT"] = strict
        return subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True)

    return collect


def names_in(done):
    assert done.returncode == 0, done.stdout + done.stderr
    return set(re.findall(r"::test_(.*)", done.stdout))


@pytest.mark.parametrize(
    ("tiers", "expected"),
    [("quick", QUICK), ("slow", SLOW), ("exhaustive", EXHAUSTIVE), ("", QUICK | SLOW)],
)
def test_each_test_belongs_to_one_tier(collect, tiers, expected):
    assert names_in(collect(tiers)) == expected


def test_a_test_that_is_named_runs_whatever_its_tier(collect):
    assert names_in(collect("", ["tests/test_some.py::test_cases[2]"])) == {"cases[2]"}


def test_the_last_failure_can_be_repeated_alone(collect, tmp_path):
    record = tmp_path / ".pytest_cache/v/cache/lastfailed"
    record.parent.mkdir(parents=True)
    record.write_text('{"tests/test_some.py::test_cases[2]": true}')
    assert names_in(collect("exhaustive", ["--lf", "tests"], strict="")) == {"cases[2]"}


def test_an_unknown_tier_or_case_is_an_error(collect):
    for done, words in [
        (collect("quick,all"), "may list only quick,slow,exhaustive"),
        (collect("slow", text=TESTS.replace('"1"', '"7"')), "test_cases lacks the cases ['7']"),
    ]:
        assert done.returncode == pytest.ExitCode.USAGE_ERROR
        assert words in done.stderr
