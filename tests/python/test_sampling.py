"""The marker `sample`, by which a plain run of CI leaves out cases of the costliest tests."""

import os
import shutil
import subprocess
import sys

import pytest
from cli_testing import ROOT
from sampling import choose

TESTS = """
import pytest

@pytest.mark.parametrize("case", range(3))
def test_whole(case): pass

@pytest.mark.sample(0)
def test_left_out(): pass

@pytest.mark.sample(2)
@pytest.mark.parametrize("case", range(5))
def test_sampled(case): pass
"""
WHOLE = [f"whole[{case}]" for case in range(3)]


@pytest.mark.parametrize(("releases", "kinds"), [(8, 6), (4, 4), (7, 2), (2, 17)])
def test_a_sample_that_is_large_enough_has_every_value_of_each_parameter(releases, kinds):
    ids = [f"{kind}-0.{release}.0" for kind in range(kinds) for release in range(releases)]
    chosen = [ids[position].split("-") for position in choose(ids, max(releases, kinds))]
    assert len(chosen) == max(releases, kinds)
    assert [len(set(values)) for values in zip(*chosen, strict=True)] == [kinds, releases]


def test_a_sample_of_more_cases_than_there_are_has_each_once():
    assert choose(["a", "b"], 3) == [0, 1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "options", "expected"),
    [
        ("1", [], [*WHOLE, "sampled[0]", "sampled[4]"]),
        ("1", ["-k", "sampled and not 4"], ["sampled[0]", "sampled[3]"]),
        ("0", [], [*WHOLE, "left_out", *(f"sampled[{case}]" for case in range(5))]),
    ],
)
def test_pytest_leaves_cases_out_only_on_request(tmp_path, setting, options, expected):
    (tmp_path / "tests").mkdir()
    for name in ("pyproject.toml", "tests/conftest.py", "tests/sampling.py", "tests/skips.py"):
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "tests/test_some.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", *options]
    variables = os.environ | {"GRADWIRE_TEST_SAMPLE": setting}
    output = subprocess.check_output(command, cwd=tmp_path, env=variables, text=True)
    found = [line.partition("::test_")[2] for line in output.splitlines() if "::" in line]
    assert found == expected
