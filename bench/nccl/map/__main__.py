"""Compare the plugin with NCCL's sockets by operation, data, size and round trip. Needs root."""

import argparse
import itertools
from pathlib import Path
from statistics import median

from bench.common import machine
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table, table
from bench.nccl.collectives.cluster import Hardware
from bench.nccl.collectives.race import Case, Entry, byte_share, race, speed_ups
from bench.nccl.collectives.traffic import Series
from bench.nccl.command import DEFAULT, add_contenders, contenders_of, positive, run_as_root
from bench.nccl.map.chart import Cell, draw
from bench.nccl.spread import SPREAD_LEGEND, with_spread
from testbed.links import Link
from testbed.nccl.ranks import RELEASE

OPERATIONS = ["broadcast", "all_gather", "send"]
DATA = ["new", "repeated"]
#: The thread that delays packets cannot keep up with the fast link, so that gets no latency.
LINKS = ["1gbit+0.2ms", "1gbit+2ms", "1gbit+10ms", "1gbit+40ms", "10gbit"]
#: A series has about this many bytes, within these bounds on its operations.
SERIES_KIB, MIN_OPERATIONS, MAX_OPERATIONS = 8192, 2, 32
#: The history sees data in the first round and stores it in the second.
WARM_UP = 2
MIN_CELL_SECONDS = 1.5
HEADING = ["Operation", "Data", "Link", "KiB", "Transport", "Baseline ms", "Speed-up", "Bytes"]
LEGEND = (
    f"A round is a series of {MIN_OPERATIONS} to {MAX_OPERATIONS} operations on bf16 "
    "values, which are queued at once, and lasts until both ranks have finished. Repeated data is "
    f"the same in every round. The first {WARM_UP} rounds are left out. *Speed-up* compares "
    "pairs of rounds, and *Bytes* is the share of the baseline's. Each host has one "
    "core, which the stand-in for the GPU shares. Each operation and link has jobs of its own, "
    f"which keep their connections from size to size. {SPREAD_LEGEND} All results were "
    "bit-identical."
)


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench.nccl.map", description=__doc__)
    add_contenders(parser)
    add = parser.add_argument
    add("--operations", nargs="+", choices=OPERATIONS, default=OPERATIONS, help=DEFAULT)
    add("--data", nargs="+", choices=DATA, default=DATA, help=DEFAULT)
    add("--kib", nargs="+", type=positive, default=[16, 64, 256, 1024, 4096, 16384], help=DEFAULT)
    add("--round-trips", nargs="+", help=f"in ms (default: the links {' '.join(LINKS)})")
    add("--bandwidth", nargs="+", help="(default: those links, or 1gbit with --round-trips)")
    add("--rounds", type=positive, help="at least (default: one per ms of round trip, 3 to 20)")
    add("--output", type=Path, default=OUTPUT / "nccl/map.md", help="the chart goes beside it")
    return parser


def selected_links(args: argparse.Namespace) -> list[Link]:
    if not (args.bandwidth or args.round_trips):
        return list(map(Link.parse, LINKS))
    pairs = itertools.product(args.bandwidth or ["1gbit"], args.round_trips or ["0"])
    return [Link.parse(f"{bandwidth}+{ms}ms") for bandwidth, ms in pairs]


def case_of(cell: Cell, rounds: int | None) -> Case:
    # On a long link, TCP's window grows for many rounds, and times vary by whole round trips.
    rounds = rounds or min(max(round(cell.link.round_trip_ms), 3), 20)
    count = min(max(SERIES_KIB // cell.kib, MIN_OPERATIONS), MAX_OPERATIONS)
    series = Series(cell.operation, 1024 * cell.kib, count, cell.data == "repeated")
    return Case(cell.link, series, rounds, WARM_UP, MIN_CELL_SECONDS)


def run(args: argparse.Namespace) -> None:
    entries = [Entry(each, Hardware(cores=1)) for each in contenders_of(args)]
    labels, about = [entry.contender.label for entry in entries], machine.provenance()
    rows: list[list[str]] = []
    charted: dict[Cell, float] = {}
    for operation, link in itertools.product(args.operations, selected_links(args)):
        first = len(rows)
        cells = [Cell(operation, data, kib, link) for kib in args.kib for data in args.data]
        results = race(entries, [case_of(c, args.rounds) for c in cells], verbose=args.verbose)
        for cell, (baseline, *others) in zip(cells, results, strict=True):
            charted[cell] = median(speed_ups(others[0], baseline))
            for label, own in zip(labels[1:], others, strict=True):
                row = [operation, cell.data, str(link), str(cell.kib), label]
                row += [f"{1e3 * median(step.seconds for step in baseline):.1f}"]
                row += [with_spread(speed_ups(own, baseline)), f"{byte_share(own, baseline):.1%}"]
                rows.append(row)
        print(table(HEADING, rows[first:]), end="\n\n", flush=True)
    write_report(
        args.output,
        f"Speed-up by operation, size and round trip on NCCL {RELEASE}",
        about,
        markdown_table(HEADING, rows),
        f"The baseline is `{labels[0]}`. {LEGEND}",
    )
    baseline_name = labels[0] if args.baseline else "NCCL's sockets"
    title = f"Speed of {labels[1]} over {baseline_name}; framed cells lose"
    draw(title, charted, args.output.with_suffix(".png"))


if __name__ == "__main__":
    run_as_root(make_parser(), run)
