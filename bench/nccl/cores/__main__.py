"""Time the collectives of training jobs between two nodes with many cores. Needs root.

Every contender and the baseline run with and without NCCL's helper threads. Where this machine has
too few cores, they are emulated in slow motion, which is first calibrated against real time.
"""

import argparse
import itertools
import os
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from bench.common import machine
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table, table
from bench.nccl import inputs
from bench.nccl.cores import chart, report
from bench.nccl.cores.calibration import Calibration, calibrate
from bench.nccl.cores.cells import Cell, Outcome
from bench.nccl.cores.cluster import Hardware
from bench.nccl.cores.race import WARM_UP, Entry, ShortOfCoresError, race
from bench.nccl.cores.traffic import DEFAULT_JOBS, JOBS, LAYERS, Traffic
from bench.nccl.run import add_contenders, positive, run_as_root
from testbed.links import Link
from testbed.nccl import ranks
from testbed.nccl.contender import HELPER_THREADS, NO_HELPER_THREADS, Contender

ROUND_TRIP_MS = 0.1
CALIBRATION_FACTOR = 20
Result = TypeVar("Result")


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench.nccl.cores", description=__doc__)
    add_contenders(parser)
    add, default = parser.add_argument, "(default: %(default)s)"
    add("--jobs", nargs="+", choices=JOBS, default=DEFAULT_JOBS, help=default)
    add("--gigabits", nargs="+", type=positive, default=[10, 25, 50], help=default)
    add("--gpus", nargs="+", type=positive, default=[1, 2], help=f"per node {default}")
    add(
        "--cores",
        nargs="+",
        type=positive,
        help="per node (default: 4 and 16, and also 8 and 32 for DDP and FSDP with one GPU)",
    )
    add("--flow-gigabits", type=float, default=0, help="limit each TCP connection, as clouds do")
    add("--layer-mib", type=positive, default=16, help=default)
    add("--steps", type=positive, default=5, help=f"timed steps {default}")
    add("--factor", type=positive, help="the slow-down to try first (default: by link)")
    add("--gradients", type=Path, help=f"a safetensors file (default: from {inputs.MODEL})")
    add("--output", type=Path, default=OUTPUT / "nccl/cores.md", help="the chart goes beside it")
    return parser


def selected_cells(args: argparse.Namespace) -> list[Cell]:
    every = itertools.product(args.cores or [4, 8, 16, 32], args.gigabits, args.jobs, args.gpus)
    return [
        cell
        for cell in itertools.starmap(Cell, every)
        if args.cores or cell.cores in (4, 16) or (cell.job in ("ddp", "fsdp") and cell.gpus == 1)
    ]


def first_factor(cell: Cell, args: argparse.Namespace) -> int:
    is_real = cell.fits_this_machine() and not args.flow_gigabits
    if args.factor == 1 and not is_real:
        raise ValueError(f"--factor 1 needs {2 * cell.cores} cores, and cannot limit flows")
    return int(args.factor or (1 if is_real else cell.factor()))


def with_both_settings(text: str, plugin: Path) -> list[Contender]:
    plain = Contender.parse(text, plugin.absolute())
    return [
        replace(plain, variables=NO_HELPER_THREADS | plain.variables),
        Contender(f"{plain.label} + threads", plain.plugin, HELPER_THREADS | plain.variables),
    ]


def slow_enough(attempt: Callable[[int], Result], factor: int) -> Result:
    """Repeat a run that was short of real cores more slowly, and give up after three repeats."""
    for _ in range(3):
        try:
            return attempt(factor)
        except ShortOfCoresError as error:
            print(f"Refused at a factor of {factor}: {error}", flush=True)
            factor += factor // 2
    return attempt(factor)


def measure(
    cell: Cell,
    contenders: list[Contender],
    calibrations: dict[str, Calibration],
    args: argparse.Namespace,
    factor: int,
) -> Outcome:
    """The first two contenders are the baselines."""
    hardware = Hardware(cell.cores, cell.gpus, factor, args.flow_gigabits)
    entries = [
        Entry(each, hardware, calibrations[each.label].charge if factor > 1 else 1)
        for each in contenders
    ]
    # The thread that delays packets cannot keep up with a fast link in real time.
    link = Link(1000 * cell.gigabits, ROUND_TRIP_MS if factor > 1 else 0)
    steps = race(entries, link, Traffic(cell.job, args.layer_mib << 20, args.gradients), args.steps)
    labeled = list(zip((each.label for each in contenders), steps, strict=True))
    return Outcome(cell, factor, dict(labeled[:2]), dict(labeled[2:]))


def method(args: argparse.Namespace) -> str:
    flows = f" Each flow is limited to {args.flow_gigabits:g} Gbit/s." if args.flow_gigabits else ""
    return (
        f"A step runs the collectives of {LAYERS} layers of {args.layer_mib} MiB, without any "
        f"computation. The contenders take turns for {args.steps} steps, after {WARM_UP} to warm "
        f"up. Emulated links have a round trip of {ROUND_TRIP_MS} ms.{flows}"
    )


def run(args: argparse.Namespace) -> None:
    if len(os.sched_getaffinity(0)) < 2:
        raise RuntimeError("this benchmark needs a real core for each of the two nodes")
    names, provenance = [args.baseline or "socket", *args.contenders], machine.provenance()
    contenders = [each for name in names for each in with_both_settings(name, args.plugin)]
    factors = {cell: first_factor(cell, args) for cell in selected_cells(args)}
    ranks.install(ranks.RELEASE)

    calibrations, appendix = {}, []
    if max(factors.values()) > 1:
        traffic = Traffic("ddp", args.layer_mib << 20, args.gradients)
        for each in contenders:
            attempt = partial(calibrate, each, traffic, steps=2 * args.steps)
            calibrations[each.label] = slow_enough(attempt, args.factor or CALIBRATION_FACTOR)
        calibrated = report.CALIBRATION_HEADING, report.calibration_rows(calibrations)
        print(table(*calibrated), end="\n\n", flush=True)
        appendix = ["## Calibration", markdown_table(*calibrated), report.CALIBRATION_LEGEND]

    outcomes = []
    for cell, factor in factors.items():
        outcomes.append(slow_enough(partial(measure, cell, contenders, calibrations, args), factor))
        print(table(report.HEADING, report.rows(outcomes[-1])), end="\n\n", flush=True)
    results = markdown_table(report.HEADING, [row for o in outcomes for row in report.rows(o)])
    title = f"Speed-up by link and cores on NCCL {ranks.RELEASE}"
    write_report(args.output, title, provenance, method(args), results, report.LEGEND, *appendix)
    labels = [each.label for each in contenders[2:4]]
    baseline = contenders[0].label if args.baseline else "Tuned NCCL"
    chart.draw(outcomes, labels, baseline, args.output.with_suffix(".png"))


if __name__ == "__main__":
    run_as_root(make_parser(), run)
