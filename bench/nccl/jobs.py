"""Measure real fine-tuning jobs between emulated hosts, on NCCL's sockets and on the plugin.

They run on the CUDA build of PyTorch, with a stand-in for the GPU. Needs root and iproute2.
"""

import argparse
import itertools
from pathlib import Path
from statistics import median

from bench.common import machine
from bench.common.reports import write_report
from bench.common.tables import markdown_table, table
from bench.nccl.command import (
    DEFAULT,
    add_contenders,
    contenders_of,
    naming_baseline,
    positive,
    run_as_root,
)
from bench.nccl.spread import SPREAD_LEGEND, with_spread
from bench.nccl.training import BYTES_LEGEND, Case, Measured, compare
from testbed import cuda
from testbed.links import Link
from testbed.training import JOBS, SMALL, local_model
from testbed.training.results import WARM_UP

DEFAULT_JOBS = ["ddp", "full", "full_bf16", "lora", "broadcast"]
HEADING = ["Job", "Link", "Transport", "MB sent", "Of NCCL's", "Collectives ms", "Speed-up"]
HEADING += ["Extra MB"]
LEGEND = (
    "Bytes and times are per step, after {} steps of warm-up, and are compared with the baseline "
    f"`{{}}`. {BYTES_LEGEND} *Collectives ms* adds a step's collectives, each timed between two "
    "barriers, so it includes no computation. *Extra MB* is the additional resident memory at the "
    f"end, on the host that has the most. {SPREAD_LEGEND} Every rank's losses and final weights "
    "were bit-identical."
)


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    add_contenders(parser)
    add = parser.add_argument
    add("--jobs", nargs="+", choices=[*JOBS, "all"], default=DEFAULT_JOBS, help=DEFAULT)
    add("--link", nargs="+", default=["1gbit"], help=f"such as 300mbit+40ms {DEFAULT}")
    add("--model", default="distilbert/distilgpt2", help=f"or a folder, or {SMALL} {DEFAULT}")
    add("--hosts", type=positive, default=2, help=DEFAULT)
    add("--per-host", type=int, choices=range(1, 9), default=1, help=f"ranks per host {DEFAULT}")
    add("--warm-up", type=positive, default=WARM_UP, help=f"steps that do not count {DEFAULT}")
    add("--steps", type=positive, default=3, help=f"steps after those {DEFAULT}")
    add("--repeats", type=positive, default=1, help=f"runs of each transport, in turn {DEFAULT}")
    add("--interrupt", action="store_true", help="evaluate and gather a checkpoint after step 3")
    add("--untimed", action="store_true", help="omit the barriers, which add a few bytes each")
    add("--output", type=Path, help="also write the table to this Markdown file")
    add("--chart", type=Path, help="draw the first link and contender in this PNG file")
    return parser


def case_of(job: str, link: Link, args: argparse.Namespace) -> Case:
    """Each job has its own processes and the default allocator, so that its memory shows."""
    options = [f"--model={local_model(args.model)}"]
    options += ["--interrupt"] if args.interrupt else []
    options += [] if args.untimed else ["--timed"]
    steps, ranks = (args.warm_up + args.steps, args.warm_up), (args.hosts, args.per_host)
    return Case([job], link, *steps, *ranks, options=options, variables={})


def cells(own: Measured, baseline: Measured) -> list[str]:
    seconds = median(own.seconds)
    return [
        f"{median(own.sent_bytes) / 1e6:.2f}",
        with_spread(own.byte_shares(baseline), "{:.1%}"),
        *([f"{1e3 * seconds:.0f}", with_spread(own.speed_ups(baseline))] if seconds else "--"),
        f"{own.extra_bytes(baseline) / 1e6:.0f}",
    ]


def run(args: argparse.Namespace) -> None:
    if args.hosts == 1:
        raise ValueError("--hosts: a job needs at least 2")
    if args.chart and (args.untimed or args.baseline):
        raise ValueError(
            "--chart compares times with NCCL's sockets: omit --untimed and --baseline"
        )
    links, contenders = [Link.parse(text) for text in args.link], contenders_of(args)
    heading, about, rows = naming_baseline(HEADING, args), machine.provenance(), []
    for link, job in itertools.product(links, JOBS if "all" in args.jobs else args.jobs):
        case = case_of(job, link, args)
        results = compare(case, contenders, args.repeats, verbose=args.verbose)[job]
        for contender, own in zip(contenders, results, strict=True):
            rows.append([JOBS[job], str(link), contender.label, *cells(own, results[0])])
        print(table(heading, rows[-len(results) :]), end="\n\n", flush=True)
    if args.output:
        write_report(
            args.output,
            f"Training jobs on {cuda.releases()}",
            about,
            f"The model `{Path(args.model).name}` trains in bf16 on {args.hosts} x {args.per_host} "
            "ranks. No GPU takes part: its stand-in runs on the same cores as the transports.",
            markdown_table(heading, rows),
            LEGEND.format(args.warm_up, contenders[0].label),
        )
    if args.chart:
        from bench.nccl.chart import draw

        title = (
            f"Fine-tuning {Path(args.model).name} in bf16 on {args.hosts} hosts at {links[0]}, "
            f"with bit-identical results\n{cuda.releases()} on a stand-in for the GPU"
        )
        shown = [row for row in rows if row[1:3] == [str(links[0]), contenders[1].label]]
        draw(title, [dict(zip(HEADING, row, strict=True)) for row in shown], args.chart)


if __name__ == "__main__":
    run_as_root(make_parser(), run)
