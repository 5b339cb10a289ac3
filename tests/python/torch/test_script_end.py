"""Which ends of a script count as failures, and so skip the wait for other ranks at the exit."""

import subprocess
import sys
from pathlib import Path

import pytest

# The file is run by its path, because importing its package would import PyTorch.
MODULE = Path(__file__).parents[3] / "python/gradwire/torch/_comm/script_end.py"
SCRIPT = """
import multiprocessing, runpy, sys

def main():
    end = runpy.run_path({module!r})
    end["before_exit_handlers"](lambda: print(end["has_failed"](), flush=True))
    {ending}

{start}
"""


def counts_as_failure(ending, start):
    script = SCRIPT.format(module=str(MODULE), ending=ending, start=start)
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert done.stdout in ("True\n", "False\n"), done.stderr
    return done.stdout == "True\n"


@pytest.mark.parametrize(
    ("ending", "expected"),
    [("return", False), ("sys.exit()", False), ("sys.exit(1)", False), ("raise ValueError", True)],
)
def test_an_uncaught_exception_is_a_failure_and_sys_exit_is_not(ending, expected):
    assert counts_as_failure(ending, "main()") == expected


@pytest.mark.parametrize(
    ("ending", "expected"),
    [("return", False), ("sys.exit(2)", False), ("sys.exit(1)", True), ("raise ValueError", True)],
)
def test_in_a_child_of_multiprocessing_the_status_1_is_a_failure(ending, expected):
    start = "multiprocessing.get_context('fork').Process(target=main).start()"
    assert counts_as_failure(ending, start) == expected
