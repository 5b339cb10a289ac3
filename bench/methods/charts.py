"""The study's charts: score against bytes, and time to a target."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

from matplotlib.figure import Figure
from matplotlib.text import Text
from matplotlib.transforms import Bbox

from bench.methods import plan
from bench.methods.results import Row
from bench.methods.targets import Race
from bench.methods.train import TASKS

_NAMES = {"dense": "plain DDP", "torch_fp16": "PyTorch fp16", "torch_powersgd": "PyTorch PowerSGD"}


def _color(spec: str) -> str:
    return "#d55e00" if spec in plan.BASELINES else "#08519c"


def score_against_bytes(tasks: dict[str, dict[str, Row]], path: Path) -> None:
    figure = Figure(figsize=(11, 15), layout="constrained")
    figure.suptitle("Default specs; up and left is better; bars are standard errors")
    crowded = [task for task, rows in tasks.items() if len(rows) > len(plan.COMPARED)]
    others = [task for task in tasks if task not in crowded]
    mosaic = [[task] * max(len(others), 1) for task in crowded] + ([others] if others else [])
    panels = figure.subplot_mosaic(mosaic)
    points = {task: _scatter(panels[task], task, rows) for task, rows in tasks.items()}
    figure.draw_without_rendering()
    figure.set_layout_engine("none")
    for task, axes in panels.items():
        _label(axes, points[task])
    figure.savefig(path, dpi=110)


def _scatter(axes: Any, task: str, rows: dict[str, Row]) -> dict[str, tuple[float, float]]:
    points, title = {}, f"{TASKS[task].title}, {plan.ranks(task)} ranks"
    for spec, row in rows.items():
        if spec in plan.VARIANTS:
            continue
        if change := row.change("accuracy"):
            points[spec] = row.mean("steady_bytes") / row.mean("dense_bytes"), change[0]
            axes.errorbar(*points[spec], change[1], fmt="o", ms=4, lw=0.5, color=_color(spec))
        else:
            title += f"; {spec} diverged"
    axes.set(title=title, xscale="log", xlabel="bytes after warm-up, relative to plain DDP")
    axes.set_ylabel("test accuracy change, points")
    axes.margins(0.2, 0.12)
    axes.axhline(0, color="0.8", linewidth=0.8, zorder=0)
    axes.spines[["top", "right"]].set_visible(False)
    return points


def _label(axes: Any, points: dict[str, tuple[float, float]]) -> None:
    """Put each name at the nearest offset where it covers no point and no other name."""
    taken = [Bbox([axes.transData.transform(point)] * 2).padded(4) for point in points.values()]
    offsets = [(x, y) for y in (4, -10, 14, -20, 24, -30, 34, -40) for x in (5, -5)]
    line = {"arrowstyle": "-", "color": "0.7", "linewidth": 0.5, "shrinkA": 0}
    for spec, point in points.items():
        name = _NAMES.get(spec, spec)
        text = axes.annotate(name, point, (0, 0), textcoords="offset points", arrowprops=line)
        text.set(fontsize=8, color=_color(spec))
        for x, y in offsets:
            text.set(position=(x, y), horizontalalignment="left" if x > 0 else "right")
            text.get_window_extent()  # updates the position, but includes the line
            if not Text.get_window_extent(text).count_overlaps(taken):
                break
        taken.append(Text.get_window_extent(text))


def time_to_target(races: list[Race], path: Path) -> None:
    figure = Figure(figsize=(14, 7), layout="constrained")
    figure.suptitle("Seconds to a validation target; 4 ranks on one machine; shorter is better")
    for index, race in enumerate(races, 1):
        axes = figure.add_subplot(2, math.ceil(len(races) / 2), index)
        specs = sorted(race.step_s, key=lambda spec: -race.seconds.get(spec, math.inf))
        seconds = [race.seconds.get(spec, 0) for spec in specs]
        bars = axes.barh([_NAMES.get(s, s) for s in specs], seconds, color=list(map(_color, specs)))
        axes.bar_label(bars, [f"{s:.0f}" if s else "not reached" for s in seconds], padding=3)
        axes.set_title(race.title, loc="left", fontsize=10)
        axes.margins(x=0.1)
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=110)
