"""The result of ``compare``: its rows and their text."""

from __future__ import annotations

import math
import os
from dataclasses import dataclass, field
from statistics import fmean
from typing import Any

import numpy as np

from gradwire.torch._compare.plot import draw
from gradwire.torch._compare.training import Training, mean_loss


@dataclass
class Run:
    """One seed's run. Its lists have an entry for each step that has ended."""

    seed: int
    failure: str = ""
    losses: list[float] = field(default_factory=list)
    sent_bytes: list[float] = field(default_factory=list)
    #: Each metric by its name, and by the number of steps so far.
    curves: dict[str, dict[int, float]] = field(default_factory=dict)
    figures: dict[str, float] = field(default_factory=dict)  #: by the field of its row

    @property
    def metrics(self) -> dict[int, float]:
        """The curve of the first metric."""
        return next(iter(self.curves.values()), {})

    def finish(self, training: Training) -> None:
        if training.has_diverged:
            self.failure = f"diverged in step {len(self.losses)}"
            return
        first = len(self.losses) * 9 // 10
        message = fmean(message for _, message in training.traffic[first:])
        series = {
            "loss": [mean_loss(self.losses[first:])],
            "metric": list(self.metrics.values())[-1:],
            "bytes_per_step": self.sent_bytes[first:],
            "total_bytes": [sum(self.sent_bytes)],
            "compression_ratio": [training.gradients.nbytes / message if message else math.inf],
            "autoencoder_error": [
                e for k, e in training.method.coding_errors.items() if k >= first
            ],
            "correlation": training.correlations,
        }
        self.figures = {name: fmean(values) for name, values in series.items() if values}


@dataclass
class ComparisonRow:
    """What became of one spec, as means over the seeds.

    A figure is None if it does not apply, or if any seed has not finished. Bytes are per rank.
    """

    spec: str
    status: str  #: "ok", or how a run has diverged or failed
    loss: float | None = None  #: on the training batches, in the last tenth of the steps
    loss_std: float | None = None  #: the standard deviation over the seeds
    metric: float | None = None  #: the first one, after the last step
    metric_std: float | None = None
    bytes_per_step: float | None = None  #: sent to all receivers, in the last tenth of the steps
    total_bytes: float | None = None  #: sent in the whole run, with any warm-up
    #: The gradient's dense size over that of one rank's message, in the last tenth of the steps.
    compression_ratio: float | None = None
    #: Of lgc, in those steps: the squared error of the decoded mean of the selected values, over
    #: that of decoding zeros. It is None while the autoencoder is still learning.
    autoencoder_error: float | None = None
    correlation: float | None = None  #: Of lgc: the mean cosine between two ranks' gradients.
    warnings: list[str] = field(default_factory=list)  #: mostly those that ``attach`` would log
    #: For each seed: ``losses`` and ``sent_bytes`` by step, the metrics' ``curves``, ``failure``.
    runs: list[Run] = field(default_factory=list, repr=False)
    lr: float | None = None  #: if the spec has its own learning rate
    metrics: dict[str, float] = field(default_factory=dict)  #: all of them, by name
    metrics_std: dict[str, float] = field(default_factory=dict)

    @property
    def label(self) -> str:
        return self.spec if self.lr is None else f"{self.spec} lr={self.lr:g}"

    def summarize(self) -> None:
        """Compute the status and the figures from the runs."""
        runs = self.runs
        self.status = "; ".join(f"seed {r.seed} {r.failure}" for r in runs if r.failure) or "ok"
        if self.status != "ok":
            return
        for name in set.intersection(*(set(run.figures) for run in runs)):
            values = [run.figures[name] for run in runs]
            setattr(self, name, fmean(values))
            if name in ("loss", "metric") and len(runs) > 1:
                setattr(self, f"{name}_std", float(np.std(values, ddof=1)))
        for name in runs[0].curves:
            values = [run.curves.get(name, {}).get(len(run.losses), math.nan) for run in runs]
            self.metrics[name] = fmean(values)
            if len(runs) > 1:
                self.metrics_std[name] = float(np.std(values, ddof=1))


_FIGURE = "{:#.4g}"
_COLUMNS = {
    "bytes_per_step": "{:,.0f}",
    "total_bytes": "{:,.0f}",
    "compression_ratio": "{:,.2f}",
    "autoencoder_error": "{:.2f}",
    "correlation": "{:.3f}",
}


@dataclass(repr=False)
class Comparison:
    """The result of ``compare``. It prints as a table, in which ± is the standard deviation."""

    rows: list[ComparisonRow]  #: The first one is dense training.

    def records(self) -> list[dict[str, Any]]:
        """Return a dict for each row, without its runs, as for pandas or JSON."""
        return [{k: v for k, v in vars(row).items() if k != "runs"} for row in self.rows]

    def __repr__(self) -> str:
        rows = self.rows
        columns = [["spec", *(row.label for row in rows)]]
        columns.append(["loss", *(_cell(_FIGURE, row.loss, row.loss_std) for row in rows)])
        for name in dict.fromkeys(name for row in rows for name in row.metrics):
            cells = (_cell(_FIGURE, r.metrics.get(name), r.metrics_std.get(name)) for r in rows)
            columns.append([name, *cells])
        for name, form in _COLUMNS.items():
            columns.append([name.replace("_", " "), *(_cell(form, getattr(r, name)) for r in rows)])
        columns = [column for column in columns if any(column[1:])]
        for k, column in enumerate(columns):
            width = max(map(len, column))
            column[:] = [cell.rjust(width) if k else cell.ljust(width) for cell in column]
        lines = ["  ".join(cells).rstrip() for cells in zip(*columns, strict=True)]
        for k, row in enumerate(self.rows, 1):
            lines[k] = lines[k] if row.status == "ok" else f"{columns[0][k]}  {row.status}"
        lines += [f"warning for {row.label}: {text}" for row in rows for text in row.warnings]
        return "\n".join(lines)

    def plot(self, path: str | os.PathLike[str] | None = None) -> Any:
        """Draw the loss and each metric by step, and the first metric against the bytes so far.

        Lines are means over the seeds, and bands their range. The vertical axes fit the second half
        of the finished runs. Without a metric, the loss takes its place. Saves the figure if there
        is a path, and returns it. Needs the extra ``plot``.
        """
        figure = draw(self.rows)
        if path is not None:
            figure.savefig(path)
        return figure


def _cell(form: str, mean: float | None, spread: float | None = None) -> str:
    return (
        "" if mean is None else form.format(mean) + ("" if spread is None else f" ± {spread:.2g}")
    )
