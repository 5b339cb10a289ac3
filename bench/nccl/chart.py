"""The charts of what real jobs gain."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import mean

from matplotlib.figure import Figure


def _median_of(cell: str) -> float:
    """Read the first figure of a cell, which its spread may follow."""
    return float(cell.split()[0].rstrip("%"))


def _save(figure: Figure, path: Path, dpi: int) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=dpi)


def draw(title: str, rows: Sequence[Mapping[str, str]], path: Path) -> None:
    """Take the plugin's rows of the table in jobs.py, by their headings."""
    figure = Figure(figsize=(10, 1.4 + 0.45 * len(rows)), layout="constrained")
    figure.suptitle(title, fontsize=11)
    panels = [
        ("Bytes sent, of NCCL's", "Of NCCL's", "{:.1f}%", 100),
        ("Speed-up of the collectives", "Speed-up", "{:.2f}", 1),
    ]
    for axes, panel in zip(figure.subplots(1, 2, sharey=True), panels, strict=True):
        name, column, form, baseline = panel
        values = {row["Job"]: _median_of(row[column]) for row in reversed(rows)}
        bars = axes.barh(list(values), list(values.values()), 0.6, color="#08519c")
        axes.bar_label(bars, fmt=form, padding=3)
        axes.axvline(baseline, color="#e69f00")
        axes.set_xticks([baseline], ["NCCL's sockets"])
        axes.set_title(name, loc="left", fontsize=11, fontweight="bold")
        axes.margins(x=0.12)
        axes.spines[["top", "right"]].set_visible(False)
    _save(figure, path, 130)


def _link_label(link: str, communication: float) -> str:
    """`communication` is the time of plain NCCL's bytes on the link, over that of computing."""
    if communication > 2:
        return f"{link}:\nmostly waiting"
    return f"{link}:\npartly waiting" if communication > 0.7 else f"{link}:\nmostly computing"


def draw_steps(title: str, rows: Sequence[Mapping[str, str]], path: Path) -> None:
    """Take the rows of the table of whole steps, by their headings. Each link is a group."""
    figure = Figure(figsize=(8, 3.8), layout="constrained")
    axes = figure.add_subplot()
    links, jobs = (list(dict.fromkeys(row[key] for row in rows)) for key in ("Link", "Job"))
    width, colors = 0.8 / len(jobs), ["#9ecae1", "#4292c6", "#08306b"]
    for index, job in enumerate(jobs):
        own = [row for row in rows if row["Job"] == job]
        places = [links.index(row["Link"]) + (index + 0.5) * width - 0.4 for row in own]
        gains = [_median_of(row["Speed-up"]) for row in own]
        bars = axes.bar(places, gains, 0.95 * width, label=job, color=colors[index])
        axes.bar_label(bars, fmt="{:.1f}", padding=2)
    ratios = [mean(float(r["Communication"]) for r in rows if r["Link"] == link) for link in links]
    axes.set_xticks(range(len(links)), list(map(_link_label, links, ratios)))
    axes.axhline(1, color="#e69f00", label="plain NCCL", zorder=0)
    axes.set_ylabel("Speed-up of a whole step")
    axes.set_title(title, loc="left", fontsize=10)
    axes.margins(y=0.1)
    axes.legend(frameon=False)
    axes.spines[["top", "right"]].set_visible(False)
    _save(figure, path, 120)
