"""The plot of a comparison."""

from __future__ import annotations

import itertools
import textwrap
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from gradwire.torch._compare.training import mean_loss

if TYPE_CHECKING:
    from gradwire.torch._compare.table import ComparisonRow

_PANEL_INCHES = 4.5
_LEGEND_COLUMNS, _LEGEND_CHARACTERS = 3, 44
# Ten colors and seven markers give 70 specs a look of their own.
_MARKERS = "os^DvPX"
_LINES = "-", "-.", ":"
# A lossless spec has the same curve, which shows through the gaps.
_DENSE = {"color": "black", "linestyle": (0, (3, 2)), "linewidth": 2, "marker": "*", "zorder": 3}


def draw(rows: Sequence[ComparisonRow]) -> Any:
    from matplotlib import lines, pyplot

    metrics = list(dict.fromkeys(name for row in rows for run in row.runs for name in run.curves))
    labels = [row.label + ("" if row.status == "ok" else " (unfinished)") for row in rows]
    labels = [textwrap.fill(label.replace(",", ", "), _LEGEND_CHARACTERS) for label in labels]
    labels = [label.replace(", ", ",") for label in labels]
    columns = np.array_split([label.count("\n") + 1 for label in labels], _LEGEND_COLUMNS)
    count = 2 + len(metrics)
    size = _PANEL_INCHES * max(count, 3), _PANEL_INCHES + 0.22 * max(map(sum, columns))
    figure, panels = pyplot.subplots(1, count, figsize=size, layout="constrained")
    styles = [_DENSE, *map(_style, range(len(rows) - 1))]
    names = [None, *metrics, metrics[0] if metrics else None]
    for panel, name in zip(panels, names, strict=True):
        late: list[float] = []
        for row, style in zip(rows, styles, strict=True):
            steps, curves = _curves(row, name)
            if not len(steps):
                continue
            x, mean = steps, curves.mean(0)
            if panel is panels[-1]:
                x = np.mean([np.cumsum(run.sent_bytes)[steps - 1] for run in row.runs], 0)
            panel.plot(x, mean, markevery=[-1], **style)
            panel.fill_between(
                x, curves.min(0), curves.max(0), color=style["color"], alpha=0.1, lw=0
            )
            if row.status == "ok":
                late += list(mean[2 * steps >= steps[-1]])
        if late := list(filter(np.isfinite, late)):
            margin = 0.08 * (max(late) - min(late))
            panel.set_ylim((min(late) - margin, max(late) + margin) if margin else None)
        panel.set(xlabel="step", ylabel=name or "training loss")
    panels[-1].set(xlabel="bytes that a rank has sent", xscale="log")
    handles = [lines.Line2D([], [], **style) for style in styles]
    figure.legend(
        handles, labels, loc="outside lower center", ncols=_LEGEND_COLUMNS, handlelength=4
    )
    return figure


def _style(number: int) -> dict[str, Any]:
    return {
        "color": f"C{number % 10}",
        "linestyle": _LINES[number // 10 % len(_LINES)],
        "linewidth": 1.2,
        "marker": _MARKERS[number % len(_MARKERS)],
    }


def _curves(row: ComparisonRow, metric: str | None) -> tuple[np.ndarray, np.ndarray]:
    """Return the steps that all seeds have reached, and each seed's metric or loss there."""
    if metric is None:
        # Means over consecutive steps hide the noise of single batches.
        ends = np.unique(np.linspace(0, min(len(r.sent_bytes) for r in row.runs), 21).astype(int))
        spans = list(itertools.pairwise(ends))
        return ends[1:], np.array([[mean_loss(r.losses[a:b]) for a, b in spans] for r in row.runs])
    steps = sorted(set.intersection(*(set(run.curves.get(metric, ())) for run in row.runs)) - {0})
    return np.array(steps, int), np.array([[r.curves[metric][s] for s in steps] for r in row.runs])
