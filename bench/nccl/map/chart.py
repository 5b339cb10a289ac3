"""The heat map of the speed-up."""

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import numpy as np
from matplotlib.axes import Axes
from matplotlib.colors import TwoSlopeNorm
from matplotlib.figure import Figure
from matplotlib.patches import Rectangle

from testbed.links import Link

#: The colors follow the logarithm. A small loss already gets a strong red.
SCALE = TwoSlopeNorm(0, np.log2(0.7), np.log2(8))


class Cell(NamedTuple):
    operation: str
    data: str
    kib: int
    link: Link


def size_label(kib: int) -> str:
    return f"{kib // 1024} MiB" if kib % 1024 == 0 else f"{kib} KiB"


def draw_panel(axes: Axes, speed_ups: Mapping[Cell, float]) -> None:
    sizes = sorted({cell.kib for cell in speed_ups})
    links = sorted({cell.link for cell in speed_ups})
    grid = np.full((len(links), len(sizes)), np.nan)
    for cell, speed_up in speed_ups.items():
        row = links.index(cell.link)
        column = sizes.index(cell.kib)
        grid[row, column] = np.log2(speed_up)
        loses = round(speed_up, 2) < 1
        color = "white" if speed_up > 3.5 or speed_up < 0.78 else "black"
        weight = "bold" if loses else "normal"
        axes.text(
            column, row, f"{speed_up:.2f}", ha="center", va="center", color=color, weight=weight
        )
        if loses:
            corner = (column - 0.47, row - 0.47)
            axes.add_patch(Rectangle(corner, 0.94, 0.94, fill=False, edgecolor="#b2182b"))
    axes.imshow(grid, cmap="RdBu", norm=SCALE, aspect="auto", origin="lower")
    axes.set_xticks(range(len(sizes)), [size_label(kib) for kib in sizes], fontsize=9)
    axes.set_yticks(range(len(links)), [str(link) for link in links])


def draw(title: str, speed_ups: Mapping[Cell, float], path: Path) -> None:
    """Draw one panel for each operation and kind of data. Cells that lose get a frame."""
    operations = list(dict.fromkeys(cell.operation for cell in speed_ups))
    kinds = list(dict.fromkeys(cell.data for cell in speed_ups))
    figure = Figure(figsize=(1 + 5 * len(kinds), 1 + 2.5 * len(operations)), layout="constrained")
    panels = figure.subplots(len(operations), len(kinds), sharex=True, sharey=True, squeeze=False)
    for operation, row in zip(operations, panels, strict=True):
        for data, axes in zip(kinds, row, strict=True):
            own = {c: x for c, x in speed_ups.items() if (c.operation, c.data) == (operation, data)}
            draw_panel(axes, own)
            name = operation.replace("_", "-").capitalize()
            axes.set_title(f"{name}s of {data} data", loc="left", fontsize=11)
    figure.suptitle(title, fontsize=11)
    figure.supxlabel("Bytes per operation and rank", fontsize=10)
    figure.supylabel("Bandwidth and round trip", fontsize=10)
    figure.savefig(path, dpi=110)
