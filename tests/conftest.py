"""Pytest's hooks for all tests."""

import gc
import os
import sys
from pathlib import Path

import pytest
import sampling
import skips


def pytest_configure():
    """Let tests find the CMake and Ninja that scripts/setup.sh has installed into .venv."""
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


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    """It runs after `-m` and `-k`, so that a sample is drawn from the cases that they select."""
    if sampling.IS_SAMPLE:
        left_out = set(sampling.left_out(items))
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
