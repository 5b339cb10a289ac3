"""How fast deltas are once most weights have moved, as after fine-tuning.

    python -m bench.deltas.dense [--against PYTHON] [--elements N] [--output DIR]

Weights are normal, and move by a share of their standard deviation. Times are the CPU time of one
thread, the least of several rounds in which all calls take turns. --against adds the figures of the
gradwire that another interpreter has, such as the last release.
"""

from __future__ import annotations

import argparse
import json
import subprocess
from pathlib import Path
from typing import Any

from bench.common import machine, records
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table
from bench.deltas import dense_cases

Rows = list[dict[str, Any]]
_COLUMNS = {
    "size": ("size", ".4f"),
    "encode_gb_per_s": ("encode, GB/s", ".2f"),
    "apply_gb_per_s": ("apply, GB/s", ".2f"),
    "over_zstd": ("time over zstd -1", ".2f"),
    "over_compress": ("time over compress", ".2f"),
}


def measure_with(python: str, elements: int) -> Rows:
    command = [python, "-I", dense_cases.__file__, str(elements)]
    rows: Rows = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    return rows


def table(rows: Rows, others: Rows | None) -> str:
    """The other interpreter's figures are in parentheses."""
    lines = []
    for k, row in enumerate(rows):
        line = [row["case"], f"{row['changed']:.0%}", "delta" if row["is_delta"] else "plain"]
        for key, (_, form) in _COLUMNS.items():
            line.append(f"{row[key]:{form}}" + (f" ({others[k][key]:{form}})" if others else ""))
        lines.append(line)
    titles = [title for title, _ in _COLUMNS.values()]
    return markdown_table(["case", "changed", "frame", *titles], lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--against", metavar="PYTHON", help="an interpreter with another gradwire")
    parser.add_argument("--elements", type=int, default=4_000_000, help="of each tensor")
    parser.add_argument("--output", type=Path, default=OUTPUT / "deltas")
    arguments = parser.parse_args()
    rows = dense_cases.measure(arguments.elements)
    others = measure_with(arguments.against, arguments.elements) if arguments.against else None
    results = machine.provenance() | {"elements": arguments.elements, "rows": rows, "other": others}
    text = table(rows, others)
    arguments.output.mkdir(parents=True, exist_ok=True)
    records.write(arguments.output / "dense.json", results)
    write_report(arguments.output / "dense.md", "Dense deltas", results, text)
    print(text)


if __name__ == "__main__":
    main()
