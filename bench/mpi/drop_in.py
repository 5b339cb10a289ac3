"""What the C function costs beside MPI_Allreduce, and how the default recovers from a wrong start.

The links need root and iproute2.
"""

import argparse
import statistics
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path

from bench.common import machine
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table
from bench.mpi.jobs import Program
from bench.nccl.command import positive
from testbed import ROOT
from testbed.links import INTERFACE, Link, shaping

_OWN_CORES = {"OMPI_MCA_mpi_yield_when_idle": "0"}
#: Without a copy between processes, the target of a one-sided call must take part in it.
_NEEDS_TARGET = _OWN_CORES | {"OMPI_MCA_osc": "pt2pt"}
_BITS = {"f32": 32, "autocast": 16}
#: These are how the first 30 calls are made, their link, and that of the later ones.
_STARTS = [
    ("idle", "25gbit", "25gbit"),
    ("polled", "25gbit", "25gbit"),
    ("busy", "25gbit", "25gbit"),
    ("idle", "1gbit", "25gbit"),
    ("idle", "1gbit", "1gbit"),
    ("busy", "1gbit", "1gbit"),
    ("idle", "25gbit", "1gbit"),
    ("idle", "5gbit", "25gbit"),
]


def spread(values: Iterable[float]) -> str:
    ordered = sorted(values)
    return f"{statistics.median(ordered):.2f} ({ordered[0]:.2f} to {ordered[-1]:.2f})"


def on_one_node(program: Program, jobs: int) -> str:
    def run(*arguments: str, variables: dict[str, str] = _OWN_CORES) -> list[list[float]]:
        outputs = (program.run_on_one_node(2, arguments, variables) for _ in range(jobs))
        return [list(map(float, output.split())) for output in outputs]

    memory = zip(run("memory", "mpi"), run("memory", "gradwire"), strict=True)
    cases = {
        "One double, µs": run("small"),
        "A one-sided call to a waiting rank, µs": run("waiting", variables=_NEEDS_TARGET),
        "1,000 communicators, MiB": [[plain / 1024, own / 1024] for (plain,), (own,) in memory],
    }
    rows = [
        [name, *map(spread, zip(*pairs, strict=True)), spread(own / plain for plain, own in pairs)]
        for name, pairs in cases.items()
    ]
    return markdown_table(["", "`MPI_Allreduce`", "`gradwire_mpi_allreduce`", "Ratio"], rows)


def after_a_start(program: Program, jobs: int, kib: int) -> str:
    def over_better(start: str, first: Link, later: Link, bits: int) -> float:
        arguments = ["choice", str(kib * 1024), str(bits), start, f"tc {shaping(INTERFACE, later)}"]
        output, _ = program.run_on_link(first, 2, arguments, _OWN_CORES)
        default, *fixed = map(float, output.split())
        return min(fixed) / default

    rows = []
    for start, *texts in _STARTS:
        first, later = map(Link.parse, texts)
        ratios = (
            spread(over_better(start, first, later, bits) for _ in range(jobs))
            for bits in _BITS.values()
        )
        rows.append([f"{start}, {first}", str(later), *ratios])
    return markdown_table(["First 30 calls", "Then", *_BITS], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--jobs", type=positive, default=3, help="for each figure (default: 3)")
    add("--kib", type=positive, default=1024, help="of a call on a link (default: 1024)")
    add("--build", type=Path, default=ROOT / "build/release")
    add("--output", type=Path, default=OUTPUT / "mpi/drop_in.md")
    args = parser.parse_args()
    about = machine.provenance()
    try:
        with tempfile.TemporaryDirectory() as folder:
            source = Path(__file__).with_suffix(".cc")
            program = Program.compile(args.build, Path(folder, "drop_in"), source)
            parts = [
                f"Two ranks of {program.mpi}; the median and range of {args.jobs} jobs.",
                "## The C function on one node",
                on_one_node(program, args.jobs),
                "## The default over the better of always and never coding",
                f"The mean speed of 100 sums of {args.kib} KiB of normal noise, trials included, "
                "from 20 calls after the first 30.",
                after_a_start(program, args.jobs, args.kib),
            ]
    except RuntimeError as error:
        sys.exit(str(error))
    print(write_report(args.output, "The C function and the default", about, *parts), end="")


if __name__ == "__main__":
    main()
