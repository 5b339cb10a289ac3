"""Time every feature beside a baseline, and report the worst rows and the cliffs between sizes.

It measures the checkout whose package this Python imports, with that checkout's release build.
"""

from __future__ import annotations

import argparse
import os
import re
import sys
import tempfile
import time
import warnings
import zlib
from pathlib import Path

# Idle threads of NumPy's BLAS would spin, and add to the process's CPU time.
os.environ.update(OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")

import gradwire

from bench.codec.timing import keep_freed_memory
from bench.common import machine, records, reports
from bench.sweep import files, tensors, watched
from bench.sweep.context import Context
from bench.sweep.inputs import KB, Inputs
from bench.sweep.native import Native
from bench.sweep.rows import Row, summary
from testbed import ROOT

CHECKOUT = Path(gradwire.__file__).resolve().parents[2]
COMMAND = CHECKOUT / "build/release/gradwire"
SECTIONS = {
    section.__name__: section
    for section in (
        *(tensors.lossless, tensors.irregular, tensors.interfaces, tensors.lossy, tensors.steps),
        *(tensors.deltas, files.files, files.folders, watched.watched, watched.two_ranks),
    )
}


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.sweep", description=__doc__)
    add = parser.add_argument
    add("--seed", type=int, default=0, help="of the values and shapes")
    add("--only", nargs="+", choices=SECTIONS, default=list(SECTIONS), help="these sections")
    add("--specs", type=re.compile, default="", help="a regular expression that selects methods")
    add("--largest", type=int, default=64_000, metavar="KB", help="leave out larger inputs")
    add("--worst", type=int, default=30, metavar="N", help="rows to report (default: %(default)s)")
    add("--output", type=Path, default=reports.OUTPUT, help="for sweep.md and sweep.json")
    arguments = parser.parse_args()
    if arguments.seed < 0 or min(arguments.largest, arguments.worst) < 1:
        parser.error("--seed must not be negative, and --largest and --worst must be positive")
    return arguments


def measure(arguments: argparse.Namespace) -> list[Row]:
    rows: list[Row] = []
    with tempfile.TemporaryDirectory() as folder:
        native = Native(CHECKOUT, Path(folder))
    for name in arguments.only:
        start = time.monotonic()
        inputs = Inputs([arguments.seed, zlib.crc32(name.encode())])
        with tempfile.TemporaryDirectory() as folder:
            largest = arguments.largest * KB
            context = Context(inputs, native, COMMAND, Path(folder), largest, arguments.specs)
            rows += SECTIONS[name](context)
        print(f"{name}: {time.monotonic() - start:.0f} s", file=sys.stderr)
    return rows


def main() -> None:
    arguments = parse_arguments()
    if not COMMAND.is_file():
        raise SystemExit(f"{COMMAND} is missing; `make build` makes it")
    about = machine.provenance()
    keep_freed_memory()
    warnings.simplefilter("ignore")  # Some methods warn that they are experimental.
    rows = measure(arguments)
    title = "The sweep"
    if CHECKOUT != ROOT:
        title += f", on gradwire {gradwire.__version__} from another checkout"
    parts = summary(rows, arguments.worst)
    print(reports.write_report(arguments.output / "sweep.md", title, about, *parts), end="")
    records.write(arguments.output / "sweep.json", {"rows": [row._asdict() for row in rows]})


if __name__ == "__main__":
    main()
