"""The loop and checkpoint tests for the registered methods that `make test` leaves out."""

import runpy
from pathlib import Path

import pytest
from lossy_training import STATEFUL
from ranks import run_ranks, successes

from testbed.specs import lossy_specs

pytestmark = pytest.mark.timeout(300)

TESTS = Path(__file__).parents[1] / "python/torch"
NOT_FOR_DDP = {"delta_dnn", "optimus", "choco"}
METHODS = sorted(set(lossy_specs()) - {*STATEFUL} - NOT_FOR_DDP)


def test_ordinary_loops():
    check = runpy.run_path(str(TESTS / "test_lossy_loops.py"))["check_loops"]
    assert successes(run_ranks(check, 2, METHODS)) == [None, None]


def test_distributed_checkpoints(tmp_path):
    check = runpy.run_path(str(TESTS / "test_lossy_dcp.py"))["check_same_ranks"]
    specs = [*METHODS, "lgc(learn=2)", "lgc(learn=4)"]
    assert successes(run_ranks(check, 2, tmp_path, specs)) == [None, None]


def test_diloco():
    check = runpy.run_path(str(TESTS / "test_diloco.py"))["check_resume"]
    refused, timed = {*NOT_FOR_DDP, "sgc"}, {"adaptive"}
    specs = [*sorted(set(lossy_specs()) - refused - timed), "lgc(learn=2)", "bf16"]
    assert successes(run_ranks(check, 2, specs)) == [None, None]
