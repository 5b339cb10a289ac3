"""Measure the CPU time and the host memory that lossy specs cost a node, for each parameter.

Two nodes replay a language model's bf16 gradients on the CUDA build of PyTorch, over loopback and
with the allocator's default settings. It needs neither a GPU nor root.
"""

import argparse
import sys
import tempfile
from pathlib import Path

import torch

from bench.common import machine
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table
from bench.nccl.host_cost import references
from bench.nccl.host_cost.gradients import MODEL, captured
from bench.nccl.host_cost.job import NODES, Cost, Job, measure
from bench.nccl.host_cost.references import WARM_UP_STEPS, Select, Setting, setting_of
from bench.training.replay import load_sample
from testbed import ROOT, cuda

SPECS = ["topk", "dgc(warmup=0)", "powersgd", "qsgd"]
SHAPES = {"ddp": "DDP", "fsdp": "FSDP2", "hsdp": "HSDP"}
OPTIMIZERS = {"sgd": "SGD with momentum", "adamw": "AdamW"}
TOPK, TRIAL = "`torch.topk`", "trial"
LEGEND = (
    "Figures are per parameter and summed over a node's ranks. *Own ns* is a step's CPU time in "
    "gradwire's threads, and the *×* columns divide it by that of another implementation. "
    "*Process ns* covers all threads, including those that stand in for the GPU. Bytes are "
    "resident memory beyond the job without `attach`: the host's *peak* in a step, what the host "
    "*holds* between steps without the allocator's free memory, and the *device's*.\n"
)
#: Nanoseconds per parameter, by the implementation's name and its setting.
Times = dict[str, dict[Setting, float]]


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m bench.nccl.host_cost", description=__doc__)
    add, default = parser.add_argument, "(default: %(default)s)"
    add("specs", nargs="*", default=SPECS, metavar="SPEC", help=default)
    add("--shape", choices=SHAPES, default="fsdp", help=default)
    add("--per-node", type=int, choices=[1, 2, 4], default=2, help=f"ranks {default}")
    add("--optimizer", choices=OPTIMIZERS, default="sgd", help=default)
    add("--elements", type=float, default=40e6, help="at most the model's (default: %(default)g)")
    add("--steps", type=int, default=5, help=f"measured steps {default}")
    add("--skip", type=int, default=WARM_UP_STEPS, help=f"steps before those {default}")
    add("--gradients", type=Path, metavar="FILE", help=f"safetensors, instead of {MODEL}'s")
    add("--baseline", type=Path, metavar="CHECKOUT", help="also run this built checkout's gradwire")
    add("--trial", type=Path, metavar="FILE.cc", help="also time this file; see references.py")
    add("--output", type=Path, default=OUTPUT / "nccl/host-cost.md")
    return parser


def check(args: argparse.Namespace) -> None:
    if args.elements < 1e4 or args.steps < 1 or args.skip < 0:
        raise ValueError("--elements must be at least 10000, --steps 1, and --skip 0")
    for path in (args.gradients, args.trial):
        if path and not path.is_file():
            raise ValueError(f"{path} is not a file")
    for checkout in filter(None, [ROOT, args.baseline]):
        if not any(checkout.glob("python/gradwire/_core*.so")):
            raise ValueError(f"{checkout} is not a built checkout; run `make build` there")


def time_references(
    args: argparse.Namespace, sample: list[torch.Tensor], selects: dict[str, Select]
) -> Times:
    settings = [own for spec in args.specs if (own := setting_of(spec, args.optimizer))]
    settings = settings or [Setting(references.DEFAULT_KEEP["topk"], has_momentum=False)]
    return {
        name: {
            setting: references.nanoseconds(select, setting, sample, args.steps)
            for setting in dict.fromkeys(settings)
            if name != TRIAL or setting.keep <= references.TRIAL_MAX_KEEP
        }
        for name, select in selects.items()
    }


def cells(cost: Cost, plain: Cost) -> list[str]:
    extra = [
        cost.peak_bytes - plain.peak_bytes,
        cost.held_bytes - plain.held_bytes,
        cost.device_bytes - plain.device_bytes,
    ]
    return [f"{cost.own_ns:.2f}", f"{cost.process_ns:.1f}", *(f"{x:.1f}" for x in extra)]


def tables(args: argparse.Namespace, job: Job, elements: int, times: Times) -> str:
    """Run the job without `attach`, and then each spec."""

    def run_job(label: str, own: Job) -> Cost:
        print("running", label, file=sys.stderr)
        return measure(own, elements)

    def ratios(cost: Cost, others: list[float | None]) -> list[str]:
        return [f"{cost.own_ns / ns:.2f}" if ns else "" for ns in others]

    compared = [*times, *(["baseline"] if args.baseline else [])]
    heading = ["Spec", "Own ns", "Process ns", "Peak bytes", "Held bytes", "Device bytes"]
    heading += [f"× {name}" for name in compared]
    plain = run_job("without attach", job._replace(skip=min(job.skip, WARM_UP_STEPS)))
    rows = [["without `attach`", *cells(plain, plain), *[""] * len(compared)]]
    for spec in args.specs:
        setting = setting_of(spec, args.optimizer)
        others = [ns.get(setting) if setting else None for ns in times.values()]
        cost = run_job(spec, job._replace(spec=spec))
        if args.baseline:
            checkout = str(args.baseline.resolve())
            old = run_job(f"{spec}, baseline", job._replace(spec=spec, checkout=checkout))
            rows.append([f"`{spec}`, baseline", *cells(old, plain), *ratios(old, [*others, None])])
            others.append(old.own_ns)
        rows.append([f"`{spec}`", *cells(cost, plain), *ratios(cost, others)])
    alone = [
        [f"{name}, {setting}", f"{ns:.2f}"]
        for name, own in times.items()
        for setting, ns in own.items()
    ]
    selection = markdown_table(["Selection with a residual, alone", "ns"], alone)
    return f"{markdown_table(heading, rows)}\n{LEGEND}\n{selection}"


def run(args: argparse.Namespace, folder: Path) -> str:
    torch.set_num_threads(1)
    selects: dict[str, Select] = {TOPK: references.torch_topk}
    if args.trial:
        selects[TRIAL] = references.compile_trial(args.trial, folder)
    cuda.install()
    sample = [g.bfloat16() for g in load_sample(args.gradients or captured(), int(args.elements))]
    elements = sum(map(torch.numel, sample))
    torch.save(sample, path := folder / "sample.pt")
    options = args.shape, args.per_node, args.optimizer, args.skip, args.steps
    job = Job(str(path), str(ROOT), None, *options)
    body = tables(args, job, elements, time_references(args, sample, selects))
    return (
        f"{SHAPES[args.shape]} on {NODES} x {args.per_node} ranks with "
        f"{OPTIMIZERS[args.optimizer]}, and {elements:,} parameters in {len(sample)} tensors. "
        f"Medians of steps {args.skip + 1} to {args.skip + args.steps}.\n\n{body}"
    )


def main() -> None:
    args = (parser := make_parser()).parse_args()
    try:
        check(args)
        about = machine.provenance()
        with tempfile.TemporaryDirectory() as folder:
            body = run(args, Path(folder))
        title = "The host's cost of lossy gradients"
        print(write_report(args.output, title, about, body))
    except ValueError as error:
        parser.error(str(error))
    except (RuntimeError, OSError) as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
