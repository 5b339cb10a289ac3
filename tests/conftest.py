"""Pytest's hooks for all tests."""

import gc
import os
import sys
from pathlib import Path

import pytest
import skips
import tiers


def pytest_configure():
    """Let tests find the CMake and Ninja that scripts/setup.sh has installed into .venv."""
    os.environ["BENCH_DRAFT"] = "1"  # The benchmarks' tests also run on uncommitted sources.
    programs = Path(sys.executable).parent
    has_tools = (programs / "cmake").exists() or (programs / "ninja").exists()
    if has_tools and programs.parent.name == ".venv":
        os.environ["PATH"] = f"{programs}{os.pathsep}{os.environ['PATH']}"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    report = yield
    if skips.IS_STRICT:
        skips.fail_if_unexpected(report)
    return report


def pytest_report_header():
    return f"GRADWIRE_TEST_TIERS: {','.join(tiers.chosen())}"


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    """Keep the tests of the chosen tiers, unless the command line names single tests."""
    if any("::" in argument for argument in config.args):
        return
    if skips.IS_STRICT:  # Elsewhere, options such as --lf may collect only some of a test's cases.
        tiers.check_exceptions(items)
    chosen = tiers.chosen()
    left_out = {item for item in items if tiers.tier_of(item) not in chosen}
    config.hook.pytest_deselected(items=list(left_out))
    items[:] = [item for item in items if item not in left_out]


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector from searching PyTorch's modules and the tests again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()
