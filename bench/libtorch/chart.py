"""The chart of whole steps."""

from collections.abc import Sequence
from pathlib import Path

from matplotlib.figure import Figure

from bench.libtorch.results import DGC, Row

_BARS = {
    "buckets": ("MPI, buckets in a thread", "#bdbdbd"),
    "none": ("none: overlap only", "#9ecae1"),
    "hhuff": ("hhuff: always coded", "#4292c6"),
    "auto": ("default", "#08306b"),
    DGC: ("dgc: lossy", "#e69f00"),
}
_OVER_THE_LINE = {"facecolor": "white", "edgecolor": "none", "pad": 0.5}


def draw(rows: Sequence[Row], path: Path) -> None:
    """Each model gets a panel, and each of its rows a group of bars."""
    models = list(dict.fromkeys(row.model for row in rows))
    figure = Figure(figsize=(9, 1 + 2.7 * len(models)), layout="constrained")
    figure.suptitle("Speed of a training step on two ranks, over MPI_Allreduce of one buffer")
    width = 0.8 / len(_BARS)
    for axes, model in zip(figure.subplots(len(models), squeeze=False).flat, models, strict=True):
        own = [row for row in rows if row.model == model]
        for index, (name, (label, color)) in enumerate(_BARS.items()):
            places = [group + (index + 0.5) * width - 0.4 for group in range(len(own))]
            heights = [row.speed_up(name) for row in own]
            bars = axes.bar(places, heights, 0.95 * width, label=label, color=color)
            axes.bar_label(bars, fmt="{:.2f}", padding=2, fontsize=7.5, bbox=_OVER_THE_LINE)
        axes.axhline(1, color="black", linewidth=0.8, zorder=0)
        axes.set_xticks(range(len(own)), [f"{row.link}\nbatch of {row.batch}" for row in own])
        axes.set_title(model, loc="left", fontsize=11, fontweight="bold")
        axes.margins(y=0.12)
        axes.spines[["top", "right"]].set_visible(False)
    handles, labels = figure.axes[0].get_legend_handles_labels()
    figure.legend(handles, labels, loc="outside lower center", ncols=len(_BARS), frameon=False)
    figure.savefig(path, dpi=110)
