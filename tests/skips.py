"""Tests that need root or an optional package are skipped without it, but fail under .ci/run."""

import os
import re
import shutil

import pytest

IS_STRICT = os.environ.get("GRADWIRE_TEST_STRICT") == "1"

# CI has all of this. Only a memory cgroup may be unavailable, as in a container.
_PROVIDED_BY_CI = re.compile(
    r"\broot\b(?! and a memory cgroup)|namespace|cannot mount|\bMPI\b"
    r"|needs (the program|the data set|dict-gcide|Git|a shared libzip)"
)


def needs_program(name):
    """Skip the test that calls this, or uses the fixture that does, if the program is missing."""
    if not shutil.which(name):
        pytest.skip(f"needs the program {name}")


def check_marked_mpi():
    """Call this before using gradwire's library or headers for MPI, or installing them."""
    if os.environ.get("GRADWIRE_TEST_WITHOUT_MPI"):
        pytest.fail("this test needs the marker `mpi`, or CI would skip it when that code changes")


def fail_if_unexpected(report):
    """Turn the report of a skip into a failure, if CI should have had what the test lacks."""
    if report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if _PROVIDED_BY_CI.search(reason):
            report.outcome = "failed"
            report.longrepr = f"GRADWIRE_TEST_STRICT=1 forbids this skip: {reason}"
