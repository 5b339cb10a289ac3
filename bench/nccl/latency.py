"""Time single all-reduces of 4 KiB to 1 MiB, as inference across nodes sends them.

Each of two hosts has one core. Each size gets new jobs, because the plugin's decisions depend on
what it has sent before. The transports' jobs take turns. Needs root.
"""

import argparse
from pathlib import Path
from statistics import median

from bench.common import machine
from bench.common.reports import write_report
from bench.common.tables import markdown_table, table
from bench.nccl.collectives.cluster import Hardware, Step
from bench.nccl.collectives.race import Case, Entry, byte_share, race, speed_ups
from bench.nccl.collectives.traffic import AllReduces, normal_bf16
from bench.nccl.command import DEFAULT, add_contenders, contenders_of, positive, run_as_root
from bench.nccl.spread import with_spread
from testbed.links import Link
from testbed.nccl.ranks import RELEASE

SIZES_KIB = [4, 16, 32, 48, 64, 96, 128, 192, 256, 1024]
HEADING = ["Link", "KiB", "Transport", "Baseline µs", "µs", "Speed-up", "Bytes"]
LEGEND = (
    "A round is a series of all-reduces of new bf16 values, each waiting for the one before. "
    "Each of two hosts has one core, which the stand-in for the GPU shares. A job's *Speed-up* is "
    "the median over pairs of rounds with the baseline `{baseline}`, and *Bytes* is its share of "
    "the baseline's bytes. Each row has {jobs} new jobs, and gives their median and spread. All "
    "sums were bit-identical."
)


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    add_contenders(parser)
    add = parser.add_argument
    add(
        "--link", nargs="+", default=["1gbit", "2.5gbit", "5gbit", "10gbit", "25gbit"], help=DEFAULT
    )
    add("--kib", nargs="+", type=positive, default=SIZES_KIB, help=DEFAULT)
    add("--jobs", type=positive, default=3, help=f"for each link and size {DEFAULT}")
    add("--rounds", type=positive, default=20, help=f"in each job {DEFAULT}")
    add("--output", type=Path, help="also write the table to this Markdown file")
    return parser


def all_reduces_per_round(kib: int) -> int:
    return min(max(4096 // kib, 1), 128)


def case_of(link: Link, kib: int, rounds: int) -> Case:
    terms = [normal_bf16(all_reduces_per_round(kib) * kib * 1024, [kib, host]) for host in range(2)]
    return Case(link, AllReduces(terms, "bf16", kib * 1024), rounds)


def cells(kib: int, jobs: list[list[Step]], baselines: list[list[Step]]) -> list[str]:
    """Return the times, speed-up and bytes of one transport's jobs."""
    seconds = (median(step.seconds for job in each for step in job) for each in (baselines, jobs))
    pairs = list(zip(jobs, baselines, strict=True))
    return [
        *(f"{1e6 * each / all_reduces_per_round(kib):.0f}" for each in seconds),
        with_spread(median(speed_ups(*pair)) for pair in pairs),
        with_spread((byte_share(*pair) for pair in pairs), "{:.0%}"),
    ]


def run(args: argparse.Namespace) -> None:
    entries = [Entry(each, Hardware(cores=1)) for each in contenders_of(args)]
    about, rows = machine.provenance(), []
    for link in list(map(Link.parse, args.link)):
        own_rows = []
        for kib in args.kib:
            case = case_of(link, kib, args.rounds)
            races = [race(entries, [case], verbose=args.verbose)[0] for _ in range(args.jobs)]
            baselines, *others = map(list, zip(*races, strict=True))
            for entry, jobs in zip(entries[1:], others, strict=True):
                label = entry.contender.label
                own_rows.append([str(link), str(kib), label, *cells(kib, jobs, baselines)])
        print(table(HEADING, own_rows), end="\n\n", flush=True)
        rows += own_rows
    if args.output:
        legend = LEGEND.format(baseline=entries[0].contender.label, jobs=args.jobs)
        parts = markdown_table(HEADING, rows), legend
        write_report(args.output, f"Latency of all-reduces on NCCL {RELEASE}", about, *parts)


if __name__ == "__main__":
    run_as_root(make_parser(), run)
