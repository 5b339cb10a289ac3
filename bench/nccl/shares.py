"""Count the bytes of common trainers on the plugin, beside the doctor's predictions.

They run on the CUDA build of PyTorch, with a stand-in for the GPU. Needs root and iproute2.
"""

from __future__ import annotations

import argparse
import re
import sys
import tempfile
from pathlib import Path
from statistics import mean
from typing import NamedTuple

from gradwire.doctor.job import Job
from gradwire.doctor.nccl.traffic import share_of_bytes

from bench.common import machine
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table
from bench.nccl.run import positive, run_as_root
from testbed import cuda
from testbed.links import INTERFACE, Link, network, on_host
from testbed.nccl.contender import Contender
from testbed.nccl.ranks import PLUGIN
from testbed.nccl.torchrun import torchrun
from testbed.training import GPT_SHAPES, JOBS, SCRIPT, SMALL, TRAINERS
from testbed.training.results import Result, load, outcome


class Case(NamedTuple):
    job: str
    dtype: str  #: The job computes in this type.
    doctor_kind: str
    doctor_dtype: str

    @property
    def name(self) -> str:
        return f"{self.job}:{self.dtype}"


CASES = [
    Case("ddp_autocast", "bf16", "ddp", "autocast"),
    Case("ddp_autocast", "fp16", "ddp", "autocast_fp16"),
    Case("torchtitan", "bf16", "fsdp", "autocast"),
    Case("torchtitan", "f32", "fsdp", "f32"),
    Case("zero2", "bf16", "zero2", "bf16"),
    Case("zero2", "fp16", "zero2", "fp16"),
    Case("zero3", "bf16", "zero3", "bf16"),
    Case("zero3", "fp16", "zero3", "fp16"),
    Case("zero3_lora", "bf16", "lora", "bf16"),
    Case("zero3_lora", "fp16", "lora", "fp16"),
    Case("megatron", "bf16", "megatron", "autocast"),
    Case("megatron", "fp16", "megatron", "fp16"),
]
HOSTS = 2
#: The link is slow because four stand-ins for GPUs may have to share two cores.
LINK = Link.parse("300mbit")
WARM_UP = 4
STEPS = 6
FORCED = "gradwire,GRADWIRE_NCCL_COMPRESS=always"
HEADING = ["Job", "Type", "NCCL's MB", "Default", "Forced", "Doctor's flags", "Predicted"]
LEGEND = (
    f"*MB* is the mean that left host 0 in each step after the first {WARM_UP}, with TCP's "
    f"headers, on a link of {LINK}. *Default* is the share of those bytes that the plugin sent "
    "with its default settings, and *Forced* with `GRADWIRE_NCCL_COMPRESS=always`. All losses and "
    "final weights were bit-identical. *Predicted* is the doctor's share for these ranks."
)


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    default = "(default: %(default)s)"
    add("--model", choices=GPT_SHAPES, default=SMALL, help=default)
    add("--per-host", type=positive, default=2, help=f"ranks per host {default}")
    add("--output", type=Path, default=OUTPUT / "nccl/shares.md")
    return parser


def train(transport: str, args: argparse.Namespace) -> dict[Case, list[Result]]:
    contender = Contender.parse(transport, PLUGIN)
    variables = {"NCCL_SOCKET_IFNAME": INTERFACE, "TORCHDYNAMO_DISABLE": "1"} | cuda.REUSE_MEMORY
    with network(LINK, HOSTS) as spaces, tempfile.TemporaryDirectory() as name:
        script = [SCRIPT, name, *(case.name for case in CASES)]
        script += [f"--model={args.model}", f"--steps={STEPS}"]
        prefixes = [on_host(space, host) for host, space in enumerate(spaces)]
        variables |= contender.variables
        for log in torchrun(script, prefixes, args.per_host, variables, Path(name), 3600):
            contender.check_was_used(log)
            for line in re.findall(r"gradwire: .* sent .*", log):  # These explain a high share.
                print(line, file=sys.stderr)
        return {case: load(Path(name), case.name, HOSTS * args.per_host) for case in CASES}


def row(case: Case, plain: list[Result], *coded: list[Result]) -> list[str]:
    if any(outcome(results) != outcome(plain) for results in coded):
        raise RuntimeError(f"{case.name}: the results differ")
    plain_bytes = mean(plain[0].sent_bytes[WARM_UP:])
    shares = [mean(results[0].sent_bytes[WARM_UP:]) / plain_bytes for results in coded]
    predicted = share_of_bytes(Job(1, case.doctor_dtype, 0), case.doctor_kind, len(plain))
    return [
        (JOBS | TRAINERS)[case.job],
        case.dtype,
        f"{plain_bytes / 1e6:.1f}",
        *(f"{share:.1%}" for share in shares),
        f"`--nccl {case.doctor_kind} --dtype {case.doctor_dtype}`",
        f"{predicted:.1%}",
    ]


def run(args: argparse.Namespace) -> None:
    cuda.install_trainers()
    about = machine.provenance()
    runs = [train(transport, args) for transport in ("socket", "gradwire", FORCED)]
    table = markdown_table(HEADING, [row(case, *(run[case] for run in runs)) for case in CASES])
    width, layers = GPT_SHAPES[args.model]
    method = (
        f"A byte-level transformer of {layers} layers and width {width} trains from random weights "
        f"on {HOSTS} x {args.per_host} ranks, with AdamW at a learning rate of 2e-5."
    )
    title = f"Bytes of common trainers on {cuda.releases()}"
    print(write_report(args.output, title, about, method, table, LEGEND))


if __name__ == "__main__":
    run_as_root(make_parser(), run)
