"""The sweep's measurements, and their summary."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from bench.common.tables import markdown_table

#: Neighboring sizes have a cliff if the larger takes this many times as long per byte,
STEEPER = 2.0
#: or if the smaller takes this many times as long in all.
INVERTED = 1.5


class Row(NamedTuple):
    feature: str
    data: str  #: what kind of input it had
    interface: str
    size: int  #: of the input, in bytes
    cost: float  #: CPU seconds, unless `unit` says otherwise
    baseline: str
    baseline_cost: float
    limit: float | None = None  #: the highest ratio that we accept, for a cost that is watched
    unit: str = "s"

    @property
    def ratio(self) -> float:
        return self.cost / self.baseline_cost


class Cliff(NamedTuple):
    smaller: Row
    larger: Row
    factor: float
    kind: str


def worst(rows: Iterable[Row]) -> list[Row]:
    """Return each feature's worst row in each interface, from the highest ratio down."""
    found: dict[tuple[str, str], Row] = {}
    for row in sorted(rows, key=lambda row: -row.ratio):
        found.setdefault((row.feature, row.interface), row)
    return list(found.values())


def cliffs(rows: Iterable[Row]) -> list[Cliff]:
    """Compare the rows that differ only in size with their neighbors. The steepest comes first."""
    series = defaultdict(list)
    for row in rows:
        if row.unit == "s" and row.size > 0:
            series[row.feature, row.data, row.interface, row.baseline].append(row)
    found = []
    for members in series.values():
        for smaller, larger in itertools.pairwise(sorted(members, key=lambda row: row.size)):
            growth = larger.cost / smaller.cost
            if (factor := growth * smaller.size / larger.size) >= STEEPER:
                found.append(Cliff(smaller, larger, factor, "the larger is slower per byte"))
            elif 1 / growth >= INVERTED:
                found.append(Cliff(smaller, larger, 1 / growth, "the smaller takes longer"))
    return sorted(found, key=lambda cliff: -cliff.factor)


def summary(rows: Sequence[Row], count: int) -> list[str]:
    """Return the paragraphs of a report, which names the `count` worst rows."""
    heading = ["Feature", "Input", "Interface", "Size", "Cost", "Baseline", "Ratio"]
    ranked = [_cells(row) for row in worst(rows)[:count]]
    parts = [
        "## The worst rows",
        f"Of {len(rows):,} rows, each feature has only its worst one in each interface here.",
        markdown_table(heading, ranked),
    ]
    watched = [
        [*_cells(row), f"{row.limit:g}" + ", **exceeded**" * (row.ratio > row.limit)]
        for row in sorted(rows, key=lambda row: -row.ratio / (row.limit or 1))
        if row.limit is not None
    ]
    if watched:
        parts += ["## Watched costs", markdown_table([*heading, "Limit"], watched)]
    steps = [
        [*smaller[:3], _point(smaller), _point(larger), kind, f"{factor:.1f}"]
        for smaller, larger, factor, kind in cliffs(rows)
    ]
    table = markdown_table([*heading[:3], "From", "To", "Cliff", "Factor"], steps)
    return [*parts, "## Cliffs", table if steps else "There are none."]


def _cells(row: Row) -> list[str]:
    size, cost = _amount(row.size, "B"), _amount(row.cost, row.unit)
    return [row.feature, row.data, row.interface, size, cost, row.baseline, f"{row.ratio:.2f}"]


def _point(row: Row) -> str:
    return f"{_amount(row.cost, row.unit)} for {_amount(row.size, 'B')}"


def _amount(value: float, unit: str) -> str:
    rounded = float(f"{value:.3g}")
    for scale, prefix in [(1e6, "M"), (1e3, "k"), (1, ""), (1e-3, "m"), (1e-6, "µ"), (1e-9, "n")]:
        if rounded >= scale:
            return f"{rounded / scale:.3g} {prefix}{unit}"
    return ""
