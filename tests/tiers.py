"""Assigns each Python test to one of three tiers; see "Tiers of tests" in CONTRIBUTING.md."""

import os
from collections import defaultdict
from pathlib import Path

import pytest

TIERS = ("quick", "slow", "exhaustive")
#: The tests in these folders need packages that `make test` does not install.
SLOW_FOLDERS = {"cuda", "federated", "integrations", "nccl", "site"}


def chosen():
    names = (os.environ.get("GRADWIRE_TEST_TIERS") or "quick,slow").split(",")
    if not set(names) <= set(TIERS):
        raise pytest.UsageError(
            f"GRADWIRE_TEST_TIERS is {','.join(names)}, but may list only {','.join(TIERS)}"
        )
    return names


def case_of(item):
    return item.name.partition("[")[2].removesuffix("]")


def exceptions_of(item):
    marker = item.get_closest_marker("exhaustive")
    return marker.kwargs.get("except_for", ()) if marker else ()


def tier_of(item):
    if item.get_closest_marker("exhaustive") and case_of(item) not in exceptions_of(item):
        return "exhaustive"
    folders = Path(os.path.relpath(item.path.parent, Path(__file__).parent)).parts
    is_marked = item.get_closest_marker("slow") or item.get_closest_marker("realtime")
    return "slow" if is_marked or SLOW_FOLDERS.intersection(folders) else "quick"


def check_exceptions(items):
    """Without this check, a case that is renamed would leave CI unnoticed."""
    by_function = defaultdict(list)
    for item in items:
        by_function[item.nodeid.partition("[")[0]].append(item)
    for name, cases in by_function.items():
        if unknown := set(exceptions_of(cases[0])) - set(map(case_of, cases)):
            raise pytest.UsageError(f"{name} lacks the cases {sorted(unknown)} of its except_for")
