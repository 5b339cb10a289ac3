"""Time gradwire's all-reduce beside MPI_Allreduce, on emulated links. Needs root and iproute2.

It compares the coders. bench.mpi.means has the default by size, and
bench.mpi.layouts has several ranks on each node.
"""

import argparse
import statistics
import sys
import tempfile
from itertools import product
from pathlib import Path

from bench.common import machine
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table
from bench.mpi.inputs import DATA, input_arguments
from bench.mpi.jobs import Job, Program, tuning
from bench.nccl.command import positive
from bench.nccl.inputs import CAPTURES
from testbed import ROOT
from testbed.links import Link

CONTENDERS = {"default": "Default", "level2": "Level 2 with shapes", "dgc": "DGC"}
LINKS = ("100mbit", "1gbit", "2.5gbit", "10gbit")


def time_on_link(
    args: argparse.Namespace, program: Program, link: Link, nodes: int, data: str
) -> dict[str, float]:
    """Return the median milliseconds of each contender, of `mpi` and, for Open MPI, of `tuned`."""
    calls = (1, 1) if link.megabits < 1000 else (2, args.calls)
    arguments = [*input_arguments(args, data, nodes), *map(str, calls), "mpi"]

    def run(contenders: list[str], variables: dict[str, str]) -> dict[str, float]:
        output, sent = program.run_on_link(link, nodes, [*arguments, *contenders], variables)
        if sent < sum(calls) * args.mib * 2**20:
            raise RuntimeError(f"{program.mpi} bypassed the link, which carried {sent} bytes")
        return Job.parse(output).milliseconds

    times = run(list(CONTENDERS), {})
    if program.is_open_mpi:
        times["tuned"] = run([], tuning(args.mib))["mpi"]
    return times


def median_of(jobs: list[dict[str, float]], name: str) -> str:
    return f"{statistics.median(job[name] for job in jobs):.1f}" if name in jobs[0] else "-"


def lowest_and_highest(ratios: list[float]) -> str:
    return f"{min(ratios):.2f}" + (f" to {max(ratios):.2f}" if len(ratios) > 1 else "")


def compare_with_mpi(args: argparse.Namespace, program: Program) -> list[str]:
    speed_rows, time_rows = [], []
    for nodes, data, link in product(args.nodes, args.data, args.links):
        count = args.jobs if nodes == 2 else 1
        jobs = [time_on_link(args, program, link, nodes, data) for _ in range(count)]
        case = [str(nodes), data, str(link)]
        speed_ups = [
            [min(job["mpi"], job.get("tuned", job["mpi"])) / job[name] for job in jobs]
            for name in CONTENDERS
        ]
        speed_rows.append([*case, *map(lowest_and_highest, speed_ups)])
        time_rows.append([*case, *(median_of(jobs, n) for n in ("mpi", "tuned", *CONTENDERS))])
        print(*speed_rows[-1], sep=" | ", file=sys.stderr)
    heading = ["Nodes", "Gradients", "Link"]
    baseline = "the faster of plain and tuned" if program.is_open_mpi else "plain"
    ranges = f" Ranges cover {args.jobs} jobs." if args.jobs > 1 else ""
    return [
        f"{program.mpi} sums {args.mib} MiB over TCP, with one rank per node.",
        "## Speed-up",
        f"The baseline is {baseline} `MPI_Allreduce`.{ranges}",
        markdown_table([*heading, *CONTENDERS.values()], speed_rows),
        "## Median milliseconds",
        markdown_table([*heading, "Plain", "Tuned", *CONTENDERS.values()], time_rows),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--links", nargs="+", type=Link.parse, default=list(map(Link.parse, LINKS)))
    add("--nodes", nargs="+", type=int, choices=range(2, 9), default=[2, 4], metavar="N")
    add("--data", nargs="+", choices=DATA, default=DATA)
    add("--mib", type=positive, default=16, help="of each rank's gradient (default: 16)")
    add("--jobs", type=positive, default=3, help="for each case of two ranks (default: 3)")
    add("--calls", type=positive, default=7, help="timed in a job, from 1 Gbit/s on (default: 7)")
    add("--captures", type=Path, default=CAPTURES, help="from bench.training.capture")
    add("--build", type=Path, default=ROOT / "build/release", help="which also selects the MPI")
    add("--output", type=Path, default=OUTPUT / "mpi/links.md")
    args = parser.parse_args()
    about = machine.provenance()
    try:
        with tempfile.TemporaryDirectory() as folder:
            parts = compare_with_mpi(args, Program.compile(args.build, Path(folder, "rank")))
    except RuntimeError as error:
        sys.exit(str(error))
    print(write_report(args.output, "MPI between nodes", about, *parts), end="")


if __name__ == "__main__":
    main()
