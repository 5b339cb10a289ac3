"""Time whole training steps of LibTorch on two ranks, with plain MPI and with DataParallel.

The links need root and iproute2. LibTorch comes from this interpreter's package torch.
"""

import argparse
import sys
import tempfile
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

from bench.common import machine
from bench.common.reports import OUTPUT, write_report
from bench.libtorch import chart, results
from bench.mpi.jobs import Program
from bench.nccl.command import positive
from testbed import ROOT
from testbed.links import Link

MODELS = {"vgg16": "VGG16", "perceptron": "GELU perceptron"}
ONE_NODE = "node"
#: For each model and link, these are the timed steps by batch size. VGG16 has few, to save time.
JOBS = {
    "vgg16": {
        "1gbit": {32: 3, 128: 2},
        "1gbit+10ms": {32: 3},
        "10gbit": {32: 3},
        ONE_NODE: {32: 3},
    },
    "perceptron": {link: {32: 5, 128: 5} for link in ("1gbit", "10gbit", ONE_NODE)},
}
#: Each rank has a core, to which it binds itself. There Open MPI does not yield by default.
_OWN_CORES = {"OMPI_MCA_mpi_yield_when_idle": "0", "OMPI_MCA_hwloc_base_binding_policy": "none"}


def compile_rank(build: Path, path: Path) -> Program:
    torch = find_spec("torch")
    if torch is None or torch.origin is None:
        raise RuntimeError("the package torch is not installed")
    include, lib = (Path(torch.origin).with_name(name) for name in ("include", "lib"))
    flags = [f"-isystem{include}", f"-isystem{include}/torch/csrc/api/include"]
    libraries = [f"-L{lib}", f"-Wl,-rpath,{lib}", "-ltorch_cpu", "-lc10", "-lz"]
    return Program.compile(build, path, Path(__file__).with_name("rank.cc"), flags, libraries)


def run_job(args: argparse.Namespace, program: Program, model: str, link: str) -> list[results.Row]:
    timed = [size for size, steps in JOBS[model][link].items() for _ in range(args.steps or steps)]
    batches = [timed[0], *timed]  # The first step is not timed.
    arguments = [str(args.data), model, str(args.width), ",".join(map(str, batches))]
    arguments += results.CONTENDERS
    if link == ONE_NODE:
        output = program.run_on_one_node(2, arguments, _OWN_CORES)
        return results.parse(output, MODELS[model], "One node")
    output, sent = program.run_on_link(Link.parse(link), 2, arguments, _OWN_CORES)
    rows = results.parse(output, MODELS[model], str(Link.parse(link)))
    if sent < 3 * len(batches) * rows[0].gradient_bytes:  # Three contenders do not compress.
        raise RuntimeError(f"{program.mpi} bypassed the link, which carried {sent} bytes")
    return rows


def main() -> None:
    links = list(JOBS["vgg16"])
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--models", nargs="+", choices=MODELS, default=list(MODELS))
    add("--links", nargs="+", choices=links, default=links)
    add("--steps", type=positive, help="timed for each row (default: 2 to 5)")
    add("--width", type=positive, default=64, help="of the models (default: 64, the real VGG16's)")
    add("--data", type=Path, default=Path("/usr/share/datasets/fashion-mnist"))
    add("--build", type=Path, default=ROOT / "build/release", help="which also selects the MPI")
    add("--output", type=Path, default=OUTPUT / "mpi/steps.md", help="the chart goes beside it")
    args = parser.parse_args()
    jobs = [(model, link) for model in args.models for link in args.links if link in JOBS[model]]
    if not jobs:
        parser.error("none of these models runs on these links")
    about = machine.provenance()
    rows = []
    try:
        with tempfile.TemporaryDirectory() as folder:
            program = compile_rank(args.build, Path(folder, "rank"))
            for model, link in jobs:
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
