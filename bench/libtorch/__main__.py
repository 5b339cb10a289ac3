"""Time whole training steps of LibTorch on two ranks, with plain MPI and with DataParallel.

The links need root and iproute2. LibTorch comes from this interpreter's package torch.
"""

import argparse
import sys
import tempfile
from importlib.metadata import version
from pathlib import Path

from bench.common import machine
from bench.common.reports import OUTPUT, write_report
from bench.libtorch import chart, jobs, results
from bench.libtorch.jobs import ONE_NODE
from bench.mpi.jobs import Program
from bench.nccl.command import positive

#: These are the batch sizes, by model and link.
JOBS = {
    "vgg16": {"1gbit": [32, 128], "1gbit+10ms": [32], "10gbit": [32], ONE_NODE: [32]},
    "perceptron": {link: [32, 128] for link in ("1gbit", "10gbit", ONE_NODE)},
    "lstm": {link: [32] for link in ("1gbit", ONE_NODE)},
}


def run_job(args: argparse.Namespace, program: Program, model: str, link: str) -> list[results.Row]:
    timed = [size for size in JOBS[model][link] for _ in range(args.steps)]
    batches = [timed[0], *timed]  # The first step is not timed.
    arguments = jobs.arguments_of(args, model, batches, results.CONTENDERS)
    output, sent = jobs.run(program, link, arguments)
    rows = results.parse(output, jobs.MODELS[model], jobs.name_of(link))
    # Three contenders do not compress.
    if sent is not None and sent < 3 * len(batches) * rows[0].gradient_bytes:
        raise RuntimeError(f"{program.mpi} bypassed the link, which carried {sent} bytes")
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    jobs.add_arguments(parser)
    add("--steps", type=positive, default=5, help="timed for each row (default: 5)")
    add("--output", type=Path, default=OUTPUT / "mpi/steps.md", help="the chart goes beside it")
    args = parser.parse_args()
    cases = [(model, link) for model in args.models for link in args.links if link in JOBS[model]]
    if not cases:
        parser.error("none of these models runs on these links")
    about = machine.provenance()
    rows = []
    try:
        with tempfile.TemporaryDirectory() as folder:
            program = jobs.compile_rank(args.build, Path(folder, "rank"))
            for model, link in cases:
                print(f"{model} on {link}", file=sys.stderr)
                rows += run_job(args, program, model, link)
    except RuntimeError as error:
        sys.exit(str(error))
    image = args.output.with_suffix(".png")
    parts = [
        f"Two ranks with one core each train under LibTorch {version('torch')} and {program.mpi}. "
        "The specs are those of `DataParallel`. All lossless runs have ended with the same bits.",
        f"![Speed of a step over plain MPI]({image.name})",
        *results.tables(rows),
    ]
    print(write_report(args.output, "Training steps from C++", about, *parts), end="")
    chart.draw(rows, image)


if __name__ == "__main__":
    main()
