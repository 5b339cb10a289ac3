"""Time single all-reduces of 4 KiB to 1 MiB, as inference across nodes sends them.

Each of two hosts has one core. The transports' jobs stay alive and take turns. Needs root.
"""

import argparse
from pathlib import Path
from statistics import median

from bench.common import machine
from bench.common.reports import write_report
from bench.common.tables import markdown_table, table
from bench.nccl.collectives.cluster import Hardware
from bench.nccl.collectives.race import Case, Entry, race, speed_ups
from bench.nccl.collectives.traffic import AllReduces, normal_bf16
from bench.nccl.command import DEFAULT, add_contenders, contenders_of, positive, run_as_root
from bench.nccl.spread import SPREAD_LEGEND, with_spread
from testbed.links import Link
from testbed.nccl.ranks import RELEASE

HEADING = ["Link", "KiB", "Transport", "Baseline µs", "µs", "Speed-up"]
LEGEND = (
    "A round is a series of all-reduces of new bf16 values, each waiting for the one before. "
    "Each of two hosts has one core, which the stand-in for the GPU shares. *Speed-up* compares "
    f"pairs of rounds with the baseline `{{}}`. {SPREAD_LEGEND} All sums were bit-identical."
)


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    add_contenders(parser)
    add = parser.add_argument
    add("--link", nargs="+", default=["1gbit", "10gbit", "25gbit"], help=DEFAULT)
    add("--kib", nargs="+", type=positive, default=[4, 16, 64, 256, 1024], help=DEFAULT)
    add("--rounds", type=positive, default=40, help=DEFAULT)
    add("--output", type=Path, help="also write the table to this Markdown file")
    return parser


def all_reduces_per_round(kib: int) -> int:
    return min(max(4096 // kib, 1), 128)


def case_of(link: Link, kib: int, rounds: int) -> Case:
    terms = [normal_bf16(all_reduces_per_round(kib) * kib * 1024, [kib, host]) for host in range(2)]
    return Case(link, AllReduces(terms, "bf16", kib * 1024), rounds)


def run(args: argparse.Namespace) -> None:
    entries = [Entry(each, Hardware(cores=1)) for each in contenders_of(args)]
    about, rows = machine.provenance(), []
    for link in list(map(Link.parse, args.link)):
        cases = [case_of(link, kib, args.rounds) for kib in args.kib]
        results, own_rows = race(entries, cases, verbose=args.verbose), []
        for kib, (baseline, *others) in zip(args.kib, results, strict=True):
            for entry, own in zip(entries[1:], others, strict=True):
                seconds = (median(step.seconds for step in each) for each in (baseline, own))
                times = [f"{1e6 * each / all_reduces_per_round(kib):.0f}" for each in seconds]
                gain = with_spread(speed_ups(own, baseline))
                own_rows.append([str(link), str(kib), entry.contender.label, *times, gain])
        print(table(HEADING, own_rows), end="\n\n", flush=True)
        rows += own_rows
    if args.output:
        parts = markdown_table(HEADING, rows), LEGEND.format(entries[0].contender.label)
        write_report(args.output, f"Latency of all-reduces on NCCL {RELEASE}", about, *parts)


if __name__ == "__main__":
    run_as_root(make_parser(), run)
