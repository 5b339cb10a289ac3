"""Draw the chart of real jobs from the published report on the headlines."""

import re
from pathlib import Path

from bench.nccl.jobs import HEADING
from testbed import ROOT

TITLE = (
    "Fine-tuning DistilGPT2 in bf16 on 2 hosts at 1 Gbit/s, with bit-identical results\n"
    "The slowest of three runs, on a stand-in for the GPU"
)


def slowest_runs(report: str) -> list[dict[str, str]]:
    """Return, for each real job, the plugin's row with the lowest median speed-up."""
    lines = (re.split(r" {2,}", line) for line in report.splitlines())
    rows = [dict(zip(HEADING, cells, strict=True)) for cells in lines if cells[2:3] == ["gradwire"]]
    if not rows:
        raise RuntimeError("the report on the headlines has no run of a real job")
    return [
        min((row for row in rows if row["Job"] == job), key=_speed_up)
        for job in dict.fromkeys(row["Job"] for row in rows)
    ]


def _speed_up(row: dict[str, str]) -> float:
    return float(row["Speed-up"].split()[0])


def draw_chart(report: Path) -> None:
    from bench.nccl.chart import draw

    draw(TITLE, slowest_runs(report.read_text()), report.with_suffix(".png"))


if __name__ == "__main__":
    draw_chart(ROOT / "bench/results/nccl/headlines.md")
