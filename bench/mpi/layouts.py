"""Compare gradwire with Open MPI's best all-reduce on nodes of several ranks.

It counts the bytes on each node's link. The ranks share this machine's cores, so the link must be
slow for the times to mean anything. Needs root and iproute2.
"""

import argparse
import re
import sys
import tempfile
from dataclasses import dataclass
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

LAYOUTS = ("2x4", "2x4:cyclic", "3x4", "3x4:cyclic")
LOSSLESS = {"default": "Default", "rank": "`order = rank`"}
LOSSY = {"dgc": "DGC", "dgc_group": "DGC with a group"}


@dataclass(frozen=True)
class Layout:
    nodes: int
    ranks_per_node: int
    is_cyclic: bool

    @classmethod
    def parse(cls, text: str) -> "Layout":
        if not (match := re.fullmatch(r"([2-8])x([1-9]\d?)(:cyclic)?", text)):
            raise argparse.ArgumentTypeError(f"{text!r} is no layout, such as 2x4 or 3x4:cyclic")
        return cls(int(match[1]), int(match[2]), bool(match[3]))

    @property
    def placement(self) -> list[int]:
        ranks = range(self.nodes * self.ranks_per_node)
        return [r % self.nodes if self.is_cyclic else r // self.ranks_per_node for r in ranks]

    def __str__(self) -> str:
        return f"{self.nodes} x {self.ranks_per_node}, {'in turn' if self.is_cyclic else 'blocks'}"


@dataclass(frozen=True)
class Cost:
    buffers: float  #: on the busiest link, in one direction
    milliseconds: float


def algorithms(mib: int) -> dict[str, dict[str, str]]:
    """Return the variables that select each of Open MPI's algorithms."""
    eager = tuning(2 * mib)  # Some of them send the whole buffer as one message.
    forced = {"OMPI_MCA_coll_tuned_use_dynamic_rules": "1"}
    by_node = {"OMPI_MCA_coll_han_priority": "100"}
    return {
        "Plain": {},
        "Tuned": eager,
        "Ring": eager | forced | {"OMPI_MCA_coll_tuned_allreduce_algorithm": "4"},
        "Hierarchical": by_node,
        "Hierarchical, simple": eager | by_node | {"OMPI_MCA_coll_han_use_simple_allreduce": "1"},
    }


def measure(
    args: argparse.Namespace, program: Program, layout: Layout
) -> tuple[dict[str, Cost], dict[str, Cost]]:
    """Return the costs of Open MPI's algorithms, and those of gradwire's calls."""

    def run(data: str, contenders: list[str], variables: dict[str, str]) -> dict[str, Cost]:
        inputs = input_arguments(args, data, len(layout.placement))
        arguments = [*inputs, "1", str(args.calls), *contenders]
        output, _ = program.run_on_link(
            args.link, layout.nodes, arguments, variables, layout.placement
        )
        job, size = Job.parse(output), args.mib * 2**20
        return {n: Cost(job.link_bytes[n] / size, job.milliseconds[n]) for n in contenders}

    theirs = {
        name: run(args.data[0], ["mpi_apart"], variables)["mpi_apart"]
        for name, variables in algorithms(args.mib).items()
    }
    if bypassed := [name for name, cost in theirs.items() if cost.buffers < 1]:
        raise RuntimeError(f"{program.mpi} bypassed the links with the algorithm {bypassed[0]}")
    ours = {}
    for data in args.data:
        labels = LOSSLESS | LOSSY if data == "f32" else LOSSLESS
        for name, cost in run(data, list(labels), {}).items():
            ours[f"{data}: {labels[name]}"] = cost
    return theirs, ours


def compare(args: argparse.Namespace, program: Program) -> list[str]:
    buffer_rows, speed_rows, time_rows = [], [], []
    for layout in args.layouts:
        theirs, ours = measure(args, program, layout)
        costs = (theirs | ours).values()
        best = min(cost.milliseconds for cost in theirs.values())
        buffer_rows.append([str(layout), *(f"{cost.buffers:#.3g}" for cost in costs)])
        speed_rows.append([str(layout), *(f"{best / c.milliseconds:.2f}" for c in ours.values())])
        time_rows.append([str(layout), *(f"{cost.milliseconds:.1f}" for cost in costs)])
        print(*speed_rows[-1], sep=" | ", file=sys.stderr)
    return [
        f"{program.mpi} sums {args.mib} MiB, over TCP at {args.link} between the nodes.",
        "## Buffers on the busiest link",
        markdown_table(["Ranks", *theirs, *ours], buffer_rows),
        "## Speed-up over the fastest of Open MPI's algorithms",
        markdown_table(["Ranks", *ours], speed_rows),
        "## Median milliseconds",
        markdown_table(["Ranks", *theirs, *ours], time_rows),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--layouts", nargs="+", type=Layout.parse, default=list(map(Layout.parse, LAYOUTS)))
    add("--link", type=Link.parse, default=Link.parse("100mbit"))
    add("--data", nargs="+", choices=DATA, default=DATA)
    add("--mib", type=positive, default=4, help="of each rank's gradient (default: 4)")
    add("--calls", type=positive, default=1, help="timed in a job (default: 1)")
    add("--captures", type=Path, default=CAPTURES, help="from bench.training.capture")
    add("--build", type=Path, default=ROOT / "build/release")
    add("--output", type=Path, default=OUTPUT / "mpi/layouts.md")
    args = parser.parse_args()
    about = machine.provenance()
    try:
        with tempfile.TemporaryDirectory() as folder:
            program = Program.compile(args.build, Path(folder, "rank"))
            if not program.is_open_mpi:
                sys.exit(f"this benchmark needs Open MPI, and the build has {program.mpi}")
            parts = compare(args, program)
    except RuntimeError as error:
        sys.exit(str(error))
    print(write_report(args.output, "MPI with several ranks per node", about, *parts), end="")


if __name__ == "__main__":
    main()
