"""The manual's chart of what real jobs gain."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from matplotlib.figure import Figure


def draw(title: str, rows: Sequence[Mapping[str, str]], path: Path) -> None:
    """Take the plugin's rows of the table in jobs.py, by their headings."""
    figure = Figure(figsize=(10, 1.4 + 0.45 * len(rows)), layout="constrained")
    figure.suptitle(title, fontsize=11)
    panels = [
        ("Bytes sent, of NCCL's", "Of NCCL's", "{:.1%}"),
        ("Speed-up of the collectives", "Speed-up", "{:.1f}"),
    ]
    for axes, (name, column, form) in zip(figure.subplots(1, 2, sharey=True), panels, strict=True):
        values = {row["Job"]: float(row[column]) for row in reversed(rows)}
        bars = axes.barh(list(values), list(values.values()), 0.6, color="#08519c")
        axes.bar_label(bars, fmt=form, padding=3)
        axes.axvline(1, color="#e69f00")
        axes.set_xticks([1], ["NCCL's sockets"])
        axes.set_title(name, loc="left", fontsize=11, fontweight="bold")
        axes.margins(x=0.12)
        axes.spines[["top", "right"]].set_visible(False)
    figure.savefig(path, dpi=130)
