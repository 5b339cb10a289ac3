"""The chart of the speed-up by link and cores."""

from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from bench.nccl.cores.cells import Outcome
from bench.nccl.cores.traffic import JOBS

COLORS = {
    "ddp": "#0072b2",
    "autocast": "#56b4e9",
    "fsdp": "#009e73",
    "lora": "#cc79a7",
    "sums": "#d55e00",
}


def draw_job(axes: Axes, job: str, outcomes: Sequence[Outcome], labels: Sequence[str]) -> None:
    by_cores: dict[int, list[float]] = defaultdict(list)
    for outcome in sorted(outcomes, key=lambda each: each.cell):
        by_cores[outcome.cell.cores] += [median(outcome.speed_ups(label)) for label in labels]
    cores, values = list(by_cores), by_cores.values()
    axes.plot(cores, [median(own) for own in values], "o-", color=COLORS[job], label=JOBS[job])
    lows, highs = [min(own) for own in values], [max(own) for own in values]
    axes.vlines(cores, lows, highs, color=COLORS[job], alpha=0.4, linewidth=4)


def draw(outcomes: Sequence[Outcome], labels: Sequence[str], baseline: str, path: Path) -> None:
    """Draw one panel for each link. A bar spans the numbers of GPUs and these contenders."""
    links = sorted({outcome.cell.gigabits for outcome in outcomes})
    cores = sorted({outcome.cell.cores for outcome in outcomes})
    figure = Figure(figsize=(10, 4.2), layout="constrained")
    (panels,) = figure.subplots(1, len(links), sharey=True, squeeze=False)
    for gigabits, axes in zip(links, panels, strict=True):
        for job in JOBS:
            own = [o for o in outcomes if (o.cell.gigabits, o.cell.job) == (gigabits, job)]
            if own:
                draw_job(axes, job, own, labels)
        axes.axhline(1, color="#e69f00", label=baseline, zorder=0)
        axes.loglog(base=2)
        axes.set_xticks(cores, map(str, cores))
        axes.set_yticks(ticks := [1, 1.5, 2, 3, 4, 6], map(str, ticks))
        axes.grid(axis="y", alpha=0.3)
        axes.set_title(f"{gigabits} Gbit/s", loc="left", fontsize=11)
        axes.set_xlabel("Cores per node")
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].set_ylabel("Speed-up of the collectives")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside right center", frameon=False)
    is_emulated = any(outcome.factor > 1 for outcome in outcomes)
    figure.suptitle(
        f"Two nodes with {'emulated' if is_emulated else 'real'} cores, and no real GPU. "
        "Bars span the GPUs per node and NCCL's socket settings.",
        fontsize=10,
    )
    figure.savefig(path, dpi=120)
