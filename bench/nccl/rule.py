"""Compare the plugin's choice of what to compress with compressing everything and nothing.

Each contender keeps its connections while the link's bandwidth changes. Needs root and iproute2.
"""

import argparse
from dataclasses import replace
from pathlib import Path

from bench.common import machine
from bench.common.reports import write_report
from bench.common.tables import markdown_table, table
from bench.nccl import inputs
from bench.nccl.collectives.cluster import Hardware, Step
from bench.nccl.collectives.race import Case, Entry, Network, byte_share, race, speed_ups
from bench.nccl.collectives.traffic import AllReduces
from bench.nccl.command import (
    DEFAULT,
    add_contenders,
    contenders_of,
    naming_baseline,
    positive,
    run_as_root,
)
from bench.nccl.spread import SPREAD_LEGEND, with_spread
from testbed.links import Link
from testbed.nccl.contender import Contender
from testbed.nccl.ranks import RELEASE
from testbed.nccl.scenarios import SCENARIOS

LINKS = ["1gbit", "100gbit", "2.5gbit", "10gbit"]
FIXED = ["gradwire,GRADWIRE_NCCL_COMPRESS=always", "gradwire,GRADWIRE_NCCL_COMPRESS=never"]
HEADING = ["Scenario", "Link", "Transport", "Compressed", "Over always", "Over never", "Over NCCL"]
LEGEND = (
    "The link changes from row to row, and one step after each change is left out. *Compressed* is "
    "the share of the bytes saved by `always` that the transport saves too. The other columns are "
    "speed-ups, from rounds in which each transport does one step. The default scenario "
    "has 2 channels of one socket, collectives of 25 MiB, Cubic, and its bottleneck at the "
    "sender's interface. Small collectives have 512 KiB. The baseline is `{}`. "
    f"{SPREAD_LEGEND} All sums were bit-identical."
)


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    add_contenders(parser)
    add = parser.add_argument
    add("--scenarios", nargs="+", choices=SCENARIOS, default=list(SCENARIOS), help="(default: all)")
    add("--link", nargs="+", default=LINKS, help=f"the bandwidths, in turn {DEFAULT}")
    add("--elements", type=positive, default=inputs.ELEMENTS, help=f"per step {DEFAULT}")
    add("--rounds", type=positive, default=3, help=f"four times as many from 10gbit on {DEFAULT}")
    add("--output", type=Path, help="also write the table to this Markdown file")
    return parser


def cells(own: list[Step], always: list[Step], never: list[Step], nccl: list[Step]) -> list[str]:
    compressed = (1 - byte_share(own, never)) / (1 - byte_share(always, never))
    gains = (with_spread(speed_ups(own, other)) for other in (always, never, nccl))
    return [f"{compressed:.0%}", *gains]


def measure(name: str, links: list[Link], args: argparse.Namespace) -> list[list[str]]:
    scenario = SCENARIOS[name]
    baseline, *contenders = contenders_of(args)
    fixed = [Contender.parse(text, args.plugin.absolute()) for text in FIXED]
    entries = [
        Entry(replace(each, variables=scenario.variables | each.variables), Hardware(cores=1))
        for each in [*contenders, *fixed, baseline]
    ]
    files = inputs.prepare("bf16", 2, args.elements, None)
    traffic = AllReduces(files, "bf16", scenario.collective_bytes)
    cases = [Case(x, traffic, args.rounds * (4 if x.megabits >= 10_000 else 1)) for x in links]
    results = race(entries, cases, Network(2, scenario.congestion, scenario.routed), args.verbose)
    return [
        [name, str(link), contender.label, *cells(own, always, never, nccl)]
        for link, (*others, always, never, nccl) in zip(links, results, strict=True)
        for contender, own in zip(contenders, others, strict=True)
    ]


def run(args: argparse.Namespace) -> None:
    links = [Link.parse(text) for text in args.link]
    if any(link.round_trip_ms or link.loss_percent for link in links):
        raise ValueError("--link: only the bandwidth can change; use bench.nccl.run for latency")
    heading, about, rows = naming_baseline(HEADING, args), machine.provenance(), []
    for name in args.scenarios:
        rows += (own := measure(name, links, args))
        print(table(heading, own), end="\n\n", flush=True)
    if args.output:
        write_report(
            args.output,
            f"The coding rule on NCCL {RELEASE}",
            about,
            f"A step sums about {args.elements:,} of {inputs.MODEL}'s gradients in bf16 between "
            "two hosts. Each host has one core, which the stand-in for the GPU shares.",
            markdown_table(heading, rows),
            LEGEND.format(contenders_of(args)[0].label),
        )


if __name__ == "__main__":
    run_as_root(make_parser(), run)
