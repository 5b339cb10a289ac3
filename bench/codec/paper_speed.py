"""Time H.Huff against D.Huff, and put the result at the end of bench.codec.paper's report.

This is a command of its own because, unlike the sizes, it needs a quiet machine.
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path

import numpy as np

from bench.codec.paper import CAPTURES, TITLE
from bench.common import command, machine
from bench.common.reports import OUTPUT
from bench.common.tables import markdown_table

_HEADING = "\n## H.Huff's speed against D.Huff\n\n"
_LEGEND = (
    "The late samples are repeated to 64 MiB, and coded by `gradwire bench` on one core with "
    "checksums. The two specs take turns, and the best of {rounds} rounds of {runs} runs counts. "
    "Speeds are in GB/s, and the last three columns are H.Huff's speed over D.Huff's.\n"
)
_COLUMNS = [
    *("gradient", "`dhuff` encodes", "decodes", "`hhuff` encodes", "decodes"),
    *("encoding", "decoding", "round trip"),
]
_RUNS = 5


def _speeds(path: Path, spec: str) -> tuple[float, float]:
    speed = command.speed(path, 1, _RUNS, "64M", f"--method={spec}")
    return speed.compress / 1e9, speed.decompress / 1e9


def _row(path: Path, rounds: int) -> list[str]:
    turns = [[_speeds(path, spec) for spec in ("dhuff", "hhuff")] for _ in range(rounds)]
    dhuff, hhuff = np.max(turns, axis=0)
    round_trip = (1 / dhuff).sum() / (1 / hhuff).sum()
    return [path.stem, *(f"{x:.2f}" for x in (*dhuff, *hhuff, *hhuff / dhuff, round_trip))]


def add_section(report: Path, paths: list[Path], rounds: int) -> str:
    """Replace the report's section on speed, keep the others, and return the new section."""
    about = machine.markdown(machine.provenance())
    table = markdown_table(_COLUMNS, [_row(path, rounds) for path in paths])
    section = _HEADING + "\n".join([about, _LEGEND.format(rounds=rounds, runs=_RUNS), table])
    sizes = report.read_text().partition(_HEADING)[0] if report.exists() else f"# {TITLE}\n"
    report.parent.mkdir(parents=True, exist_ok=True)
    report.write_text(sizes + section)
    return section


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("folder", type=Path, nargs="?", default=CAPTURES)
    add("--rounds", type=int, default=3, help="the best one counts")
    add("--output", type=Path, default=OUTPUT / "codec")
    args = parser.parse_args()
    if args.rounds < 1:
        parser.error("--rounds must be at least 1")
    if not (paths := sorted(args.folder.glob("samples/*-late-*.safetensors"))):
        parser.error(f"{args.folder} has no samples; run python -m bench.codec.capture")
    os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
    print(add_section(args.output / "paper.md", paths, args.rounds))


if __name__ == "__main__":
    main()
