"""Shortens the costliest tests in an ordinary CI run; see "Slow tests" in CONTRIBUTING.md."""

import os
from collections import Counter, defaultdict

IS_SAMPLE = os.environ.get("GRADWIRE_TEST_SAMPLE") == "1"


def choose(ids, count):
    """Return the positions of `count` cases, which use the values of the parameters evenly.

    Pytest joins a case's values with "-". Ties go to either end in turn, so that a sample of
    releases has the oldest and the newest.
    """
    uses, left, chosen = Counter(), list(range(len(ids))), []
    values = [list(enumerate(case.split("-"))) for case in ids]
    while left and len(chosen) < count:
        candidates = left[::-1] if len(chosen) % 2 else left
        best = min(candidates, key=lambda case: sum(uses[value] for value in values[case]))
        uses.update(values[best])
        left.remove(best)
        chosen.append(best)
    return sorted(chosen)


def left_out(items):
    """Return the collected cases that the marker `sample` leaves out."""
    by_function = defaultdict(list)
    for item in items:
        if marker := item.get_closest_marker("sample"):
            by_function[item.nodeid.partition("[")[0], marker.args[0]].append(item)
    found = []
    for (_, count), cases in by_function.items():
        chosen = choose([case.name.partition("[")[2].removesuffix("]") for case in cases], count)
        found += [case for position, case in enumerate(cases) if position not in chosen]
    return found
