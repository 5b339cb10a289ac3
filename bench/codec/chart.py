"""Draw codecs by what they leave and how fast they restore it.

In: shares of the contenders on one file. Out: pictures. Assumes: matplotlib.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from matplotlib import pyplot as plt
from matplotlib.text import Text
from matplotlib.ticker import FixedLocator, NullLocator
from matplotlib.transforms import Bbox

OURS: dict[str, Any] = {"color": "#174a7e", "marker": "o", "ms": 9, "lw": 2}
PAPER: dict[str, Any] = OURS | {"marker": "D", "ms": 7, "ls": ""}
OTHERS: dict[str, Any] = {"color": "#7b8794", "marker": "o", "ms": 6, "ls": ""}
LEADER = {"arrowstyle": "-", "color": "#9aa5b1", "lw": 0.8, "shrinkA": 0, "shrinkB": 3}
TICKS = [0.005, 0.01, 0.02, 0.03, 0.05, 0.07, 0.1, 0.15, 0.2, 0.3, 0.5, 0.7, 1]
DISTANCES = (9, 20, 32, 46)  #: of a label from its point, in printer's points; far ones get a line
MARKER = 8  #: half the width of what a point covers, in pixels
DIRECTIONS = [(1, 0), (-1, 0), (1, -1), (-1, 1), (0, 1), (0, -1), (1, 1), (-1, -1)]
PLACES = [(far * right, far * up) for far in DISTANCES for right, up in DIRECTIONS]


class Shares(NamedTuple):
    """A codec on one file: its size fraction, and its throughput relative to memcpy."""

    name: str
    size_fraction: float
    encode: float
    decode: float


def style_of(shares: Shares) -> dict[str, Any]:
    if shares.name in ("dhuff", "hhuff"):
        return PAPER
    return OURS if shares.name.startswith("level ") else OTHERS


def is_ours(shares: Shares) -> bool:
    return style_of(shares) is not OTHERS


def draw(contenders: list[Shares], title: str, paths: list[Path]) -> None:
    """Draw size against speed of decoding, our levels joined by a line; one picture a path.

    memcpy, at 1 and 1, is left out, as it would take most of the room.
    """
    contenders = [shares for shares in contenders if shares.size_fraction < 1]
    figure, axes = plt.subplots(figsize=(8, 5), layout="constrained")
    for style in (OTHERS, PAPER, OURS):
        shown = [shares for shares in contenders if style_of(shares) is style]
        axes.plot([x.decode for x in shown], [x.size_fraction for x in shown], **style)
    axes.set_xscale("log")
    axes.xaxis.set_major_locator(FixedLocator(TICKS))
    axes.xaxis.set_minor_locator(NullLocator())
    axes.xaxis.set_major_formatter("{x:g}")
    axes.margins(0.08)
    axes.grid(color="#e8ebee", lw=0.8)
    axes.set_axisbelow(True)
    axes.set_title(f"{title}: better is lower and further right", loc="left", fontsize=11)
    axes.set_xlabel("decoding throughput relative to memcpy, one thread")
    axes.set_ylabel("compressed / original size")
    axes.spines[["top", "right"]].set_visible(False)
    label(axes, contenders)
    for path in paths:
        figure.savefig(path, dpi=150)
    plt.close(figure)


def label(axes: Any, contenders: list[Shares]) -> None:
    """Write names beside the points, where they cover neither points nor other names."""
    axes.figure.draw_without_rendering()  # settles where the points are
    *points, levels = [line.get_transform().transform(line.get_xydata()) for line in axes.lines]
    covered = np.concatenate([*points, along(levels)])
    taken = [Bbox([centre - MARKER, centre + MARKER]) for centre in covered]
    for shares in sorted(contenders, key=is_ours, reverse=True):
        for place in PLACES:
            text = write(axes, shares, place)
            text.update_positions(axes.figure.canvas.get_renderer())
            box = Text.get_window_extent(text)  # without the line to its point
            if is_free(box, axes.bbox, taken):
                break
            text.remove()
        else:
            write(axes, shares, PLACES[0])
        taken.append(box)


def along(corners: Any) -> Any:
    """Points on a line, close enough to each other that no text fits between them."""
    steps = np.linspace(0, len(corners) - 1, 20 * len(corners))
    return np.stack([np.interp(steps, range(len(corners)), x) for x in corners.T], axis=1)


def write(axes: Any, shares: Shares, place: tuple[int, int]) -> Any:
    right, up = place
    is_far = max(map(abs, place)) > DISTANCES[0]
    return axes.annotate(
        f"gradwire {shares.name}" if is_ours(shares) else shares.name,
        (shares.decode, shares.size_fraction),
        place,
        textcoords="offset points",
        ha="center" if right == 0 else "left" if right > 0 else "right",
        va="center" if up == 0 else "bottom" if up > 0 else "top",
        arrowprops=LEADER if is_far else None,
        color=OURS["color"] if is_ours(shares) else "#3e4c59",
        weight="bold" if is_ours(shares) else "normal",
    )


def is_free(box: Bbox, inside: Bbox, taken: list[Bbox]) -> bool:
    is_inside = inside.x0 <= box.x0 and box.x1 <= inside.x1
    return is_inside and not any(box.overlaps(other) for other in taken)
