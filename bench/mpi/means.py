"""Time means of many sizes beside Open MPI's fastest algorithm, and check the choice to compress.

The links need root and iproute2. With --baseline, compare with another build of gradwire instead.
"""

import argparse
import statistics
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.common import machine
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table
from bench.mpi.inputs import DATA, input_arguments
from bench.mpi.jobs import Program
from bench.nccl.command import positive
from bench.nccl.inputs import CAPTURES
from testbed import ROOT
from testbed.links import Link

KIB, MIB = 2**10, 2**20
SIZES = (KIB, 8 * KIB, 64 * KIB, 300 * KIB, MIB, 5 * MIB, 16 * MIB, 64 * MIB, 128 * MIB, 256 * MIB)
#: These are its own choice, recursive doubling, two rings and Rabenseifner's. The two that reduce
#: to one rank and then broadcast are left out.
OPEN_MPI = ("mpi0", "mpi3", "mpi4", "mpi5", "mpi6")
LINKS = ("1gbit", "2.5gbit", "5gbit", "10gbit", "15gbit", "25gbit")
_FLAGS = ("-O3", "-march=native")  # They speed up the baseline's own loops.
_VARIABLES = {"OMPI_MCA_coll_tuned_use_dynamic_rules": "1"}
#: Each rank has a core. There Open MPI does not yield by default.
_OWN_CORES = _VARIABLES | {"OMPI_MCA_mpi_yield_when_idle": "0"}


@dataclass(frozen=True)
class Place:
    """Where the ranks of a job run: on one node, or on several with a link between them."""

    ranks_per_node: int
    nodes: int = 1
    link: Link | None = None

    def __str__(self) -> str:
        if self.link is None:
            return f"{self.ranks_per_node} on one node"
        return f"{self.nodes} x {self.ranks_per_node} at {self.link}"


@dataclass(frozen=True)
class Result:
    microseconds: dict[str, float]  #: by contender
    codes: bool  #: whether the default has coded most of its calls

    @property
    def mpi(self) -> float:
        return min(time for name, time in self.microseconds.items() if name in OPEN_MPI)


def run(
    args: argparse.Namespace,
    program: Program,
    place: Place,
    data: str,
    sizes: Sequence[int],
    contenders: Sequence[str],
) -> dict[int, Result]:
    """Run one job. `data` is one of DATA, or bf16."""
    print(f"{place}: {data}", file=sys.stderr)
    ranks = place.nodes * place.ranks_per_node
    arguments = input_arguments(args, "f32" if data == "bf16" else data, ranks)
    arguments += ["bf16" if data == "bf16" else "f32", str(args.seconds)]
    arguments += [",".join(map(str, sizes)), *contenders]
    variables = _OWN_CORES if ranks == 2 else _VARIABLES
    if place.link is None:
        output = program.run_on_one_node(ranks, arguments, variables)
    else:
        placement = [rank // place.ranks_per_node for rank in range(ranks)]
        output, _ = program.run_on_link(place.link, place.nodes, arguments, variables, placement)
    rows = [line.split() for line in output.splitlines()]
    return {
        size: Result(
            {name: float(time) for at, name, time, _ in rows if int(at) == size},
            any(row[0] == str(size) and row[1] == "default" and row[3] == "1" for row in rows),
        )
        for size in sizes
    }


def name_of(size: int) -> str:
    return f"{size // KIB} KiB" if size < MIB else f"{size // MIB} MiB"


def spread(results: Sequence[Result], ratio: Callable[[Result], float]) -> str:
    ratios = sorted(map(ratio, results))
    return f"{statistics.median(ratios):.2f} ({ratios[0]:.2f} to {ratios[-1]:.2f})"


def over_mpi(name: str) -> Callable[[Result], float]:
    return lambda result: result.mpi / result.microseconds[name]


def by_size(args: argparse.Namespace, program: Program, place: Place, names: dict[str, str]) -> str:
    sizes = [size for size in SIZES if size <= args.largest * MIB]
    jobs = {
        data: [
            run(args, program, place, data, sizes, [*OPEN_MPI, *names]) for _ in range(args.jobs)
        ]
        for data in ("f32", "bf16")
    }
    rows = [
        [
            name_of(size),
            f"{statistics.median(job[size].mpi for job in jobs['f32']):.1f}",
            *(
                spread([job[size] for job in own], over_mpi(name))
                for own in jobs.values()
                for name in names
            ),
        ]
        for size in sizes
    ]
    heading = [f"{data}{label}" for data in jobs for label in names.values()]
    return markdown_table(["Size", "Open MPI on f32, µs", *heading], rows)


def one_node(args: argparse.Namespace, program: Program) -> list[str]:
    names = {"default": ", caller's buffer", "shared": ", shared buffer"}
    return ["## One node", by_size(args, program, Place(2), names)]


def fast_link(args: argparse.Namespace, program: Program) -> list[str]:
    link = max(args.links)
    return [f"## {link}", by_size(args, program, Place(1, 2, link), {"default": ""})]


def choice(args: argparse.Namespace, program: Program) -> list[str]:
    def over_better(result: Result) -> float:
        times = result.microseconds
        return min(times["always"], times["never"]) / times["default"]

    rows = []
    sizes = [size for size in (MIB, 16 * MIB) if size <= args.largest * MIB]
    contenders = ["mpi0", "mpi3", "default", "always", "never"]
    for data in args.data:
        for link in args.links:
            place = Place(1, 2, link)
            jobs = [run(args, program, place, data, sizes, contenders) for _ in range(args.jobs)]
            for size in sizes:
                own = [job[size] for job in jobs]
                coded = f"{sum(result.codes for result in own)} of {len(own)}"
                ratios = (over_mpi("always"), over_mpi("never"), over_mpi("default"), over_better)
                rows.append(
                    [data, str(link), name_of(size), coded, *(spread(own, r) for r in ratios)]
                )
    heading = ["Gradients", "Link", "Size", "Jobs that code", "Always", "Never", "Default"]
    return [
        "## The choice to code",
        markdown_table([*heading, "Default over the better one"], rows),
    ]


PARTS = {"node": one_node, "link": fast_link, "choice": choice}


def compare_builds(args: argparse.Namespace, program: Program, baseline: Program) -> list[str]:
    cases = {
        Place(1, 2, Link.parse("1gbit")): (KIB, 64 * KIB, MIB, 16 * MIB),
        Place(4, 3, Link.parse("100mbit")): (KIB, 64 * KIB, 4 * MIB),
        Place(2): (MIB, 16 * MIB, 128 * MIB),
        Place(4): (KIB, 64 * KIB, MIB, 16 * MIB),
        Place(8): (KIB, 64 * KIB, MIB, 16 * MIB),
    }
    rows = []
    for place, sizes in cases.items():
        if ("link" if place.link else "node") not in args.parts:
            continue
        pairs = [
            [
                run(args, build, place, args.data[0], sizes, ["default"])
                for build in (baseline, program)
            ]
            for _ in range(args.jobs)
        ]
        for size in sizes:
            times = [[job[size].microseconds["default"] for job in pair] for pair in pairs]
            results = [Result({"old": old, "new": new}, codes=False) for old, new in times]
            medians = (f"{statistics.median(column):.1f}" for column in zip(*times, strict=True))
            speed_up = spread(results, lambda r: r.microseconds["old"] / r.microseconds["new"])
            rows.append([str(place), name_of(size), *medians, speed_up])
    heading = ["Ranks", "Size", f"{baseline.version}, µs", "This build, µs", "Speed-up"]
    return [markdown_table(heading, rows)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    add("--links", nargs="+", type=Link.parse, default=list(map(Link.parse, LINKS)))
    add("--data", nargs="+", choices=DATA, default=DATA)
    add("--largest", type=positive, default=256, help="size in MiB (default: 256)")
    add("--mib", type=positive, default=16, help="of gradients, which repeat (default: 16)")
    add("--jobs", type=positive, default=3, help="for each figure (default: 3)")
    add("--seconds", type=float, default=0.2, help="for each size of a job (default: 0.2)")
    add("--captures", type=Path, default=CAPTURES, help="from bench.training.capture")
    add("--build", type=Path, default=ROOT / "build/release")
    add("--baseline", type=Path, help="the build folder of another checkout")
    add("--output", type=Path, default=OUTPUT / "mpi/means.md")
    args = parser.parse_args()
    about = machine.provenance()
    source = Path(__file__).with_suffix(".cc")
    try:
        with tempfile.TemporaryDirectory() as folder:
            program = Program.compile(args.build, Path(folder, "means"), source, _FLAGS)
            if not program.is_open_mpi:
                sys.exit(f"this benchmark needs Open MPI, and the build has {program.mpi}")
            if args.baseline:
                baseline = Program.compile(args.baseline, Path(folder, "old"), source, _FLAGS)
                what, parts = "the baseline's", compare_builds(args, program, baseline)
            else:
                what = (
                    f"that of the fastest algorithm of {program.mpi} in the same job, on two ranks"
                )
                parts = [part for name in args.parts for part in PARTS[name](args, program)]
    except RuntimeError as error:
        sys.exit(str(error))
    intro = f"Ratios are a mean's speed over {what}: the median and range of {args.jobs} jobs."
    print(write_report(args.output, "Means over MPI", about, intro, *parts), end="")


if __name__ == "__main__":
    main()
