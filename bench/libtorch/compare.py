"""Compare DataParallel's steps, overlap and memory with those of another build, on two ranks.

The links need root and iproute2. LibTorch comes from this interpreter's package torch.
"""

import argparse
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import median

from bench.common import machine
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table
from bench.libtorch import jobs, results
from bench.mpi.jobs import Program
from bench.nccl.command import positive

_BATCH = 32
_BUILDS = ("Baseline", "This build")


def _alternate(
    args: argparse.Namespace, programs: Sequence[Program], model: str, link: str, names: list[str]
) -> list[list[str]]:
    """Return the outputs of each program's jobs."""
    print(f"{model} on {link}: {', '.join(names)}", file=sys.stderr)
    arguments = jobs.arguments_of(args, model, [_BATCH] * (1 + args.steps), names)
    rounds = [[jobs.run(one, link, arguments)[0] for one in programs] for _ in range(args.jobs)]
    return [list(outputs) for outputs in zip(*rounds, strict=True)]


def _figure(outputs: Sequence[str], kind: str, name: str, column: int) -> float:
    return median(median(results.figures(output, kind, name, column)) for output in outputs)


def _steps(args: argparse.Namespace, programs: Sequence[Program]) -> list[str]:
    times, heads = [], []
    for model in args.models:
        for link in args.links:
            case = [jobs.MODELS[model], jobs.name_of(link)]
            outputs = _alternate(args, programs, model, link, args.specs)
            for spec in args.specs:
                old, new = (_figure(own, "step", spec, 3) for own in outputs)
                times.append([*case, f"`{spec}`", f"{old:.0f}", f"{new:.0f}", f"{old / new:.2f}"])
            if model == "lstm" and "none" in args.specs:
                shares = (min(1, _figure(own, "head", "none", 2)) for own in outputs)
                heads.append([jobs.name_of(link), *(f"{share:.2f}" for share in shares)])
    parts = ["## Median milliseconds per step"]
    parts.append(markdown_table(["Model", "Link", "Spec", *_BUILDS, "Speed-up"], times))
    if heads:
        parts += [*results.HEAD, markdown_table(["Link", *_BUILDS], heads)]
    return parts


def _memory(args: argparse.Namespace, programs: Sequence[Program]) -> list[str]:
    rows = []
    for model in args.models:
        (alone,) = _alternate(args, programs[-1:], model, jobs.ONE_NODE, ["alone"])
        least, gradient = (_figure(alone, kind, "alone", 2) for kind in ("peak", "weights"))
        for spec in args.specs:
            outputs = _alternate(args, programs, model, jobs.ONE_NODE, [spec])
            extra = ((_figure(own, "peak", spec, 2) - least) / gradient for own in outputs)
            rows.append([jobs.MODELS[model], f"`{spec}`", *(f"{size:.2f}" for size in extra)])
    return [
        "## Peak memory",
        "This is rank 0's resident memory above that of a job without an exchange, in gradients.",
        markdown_table(["Model", "Spec", *_BUILDS], rows),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("baseline", type=Path, help="the other build, such as OTHER/build/release")
    jobs.add_arguments(parser)
    add("--specs", nargs="+", default=["none", "hhuff"])
    add("--jobs", type=positive, default=3, help="for each build and row (default: 3)")
    add("--steps", type=positive, default=3, help="timed in each job (default: 3)")
    add("--memory", action="store_true", help="measure peak memory on one node instead of time")
    add("--output", type=Path, default=OUTPUT / "mpi/steps-compared.md")
    args = parser.parse_args()
    about = machine.provenance()
    try:
        with tempfile.TemporaryDirectory() as folder:
            builds = {"baseline": args.baseline, "rank": args.build}
            programs = [jobs.compile_rank(at, Path(folder, name)) for name, at in builds.items()]
            parts = (_memory if args.memory else _steps)(args, programs)
    except RuntimeError as error:
        sys.exit(str(error))
    builds_text = f"The baseline is gradwire {programs[0].version}. A batch has {_BATCH} samples."
    print(
        write_report(args.output, "Two builds of DataParallel", about, builds_text, *parts), end=""
    )


if __name__ == "__main__":
    main()
