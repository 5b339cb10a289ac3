"""Count the bytes of training jobs under `gradwire nccl`, beside the doctor's predictions.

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
from testbed.nccl.ranks import PLUGIN, networks, plugin_variables
from testbed.nccl.torchrun import torchrun
from testbed.training import GPT_SHAPES, JOBS, SCRIPT, SMALL, TRAINERS
from testbed.training.results import Result, load, outcome


class Case(NamedTuple):
    job: str
    dtype: str  #: The job computes in this type.
    doctor_kind: str
    doctor_dtype: str
    learning_rate: str = "2e-5"

    @property
    def name(self) -> str:
        return f"{self.job}:{self.dtype}@{self.learning_rate}"


class Table(NamedTuple):
    title: str
    cases: list[Case]
    clusters: list[tuple[int, int]]  #: These are the hosts, and the ranks on each.
    model: str
    #: Each column has the variables for the plugin.
    columns: dict[str, dict[str, str]]
    #: The link is slow because all stand-ins for GPUs may have to share two cores.
    link: str = "300mbit"


TRAINER_CASES = [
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
CLUSTER_CASES = [
    Case(job, "bf16", kind, "autocast", rate)
    for job, kind in [("full", "fsdp"), ("ddp_autocast", "ddp")]
    for rate in ("2e-5", "3e-4")
]
DEFAULT: dict[str, dict[str, str]] = {"Default": {}}
FORCED = {"With `always`": {"GRADWIRE_NCCL_COMPRESS": "always"}}
TABLES = {
    "shares": Table("of common trainers", TRAINER_CASES, [(2, 2)], SMALL, DEFAULT | FORCED),
    "clusters": Table(
        "by cluster", CLUSTER_CASES, [(2, 1), (3, 2), (2, 8), (3, 4)], "deep", DEFAULT
    ),
    # Only so slow a link is the bottleneck if two cores run all these ranks.
    "clusters-slow": Table(
        "on a slow link", CLUSTER_CASES[:2], [(2, 8), (3, 4)], "deep", DEFAULT, "50mbit"
    ),
}
#: Plain NCCL sends the same bytes on any link.
BASELINE_LINK = "10gbit"
WARM_UP = 4
STEPS = 6
LEGEND = (
    f"*Ranks* are hosts times ranks per host. *MB* is the mean that left a host in each step after "
    f"the first {WARM_UP}, with TCP's headers. *Default* is the share of "
    "those bytes that the plugin sent with its default settings. Its range covers the hosts and "
    "steps. All losses and final weights were bit-identical. *Predicted* is the doctor's share for "
    "these ranks and this learning rate."
)


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("table", nargs="?", choices=TABLES, default="shares", help="(default: %(default)s)")
    add("--model", choices=GPT_SHAPES, help="(default: by table)")
    add("--hosts", type=positive, help="measure one cluster instead of the table's")
    add("--per-host", type=positive, help="the ranks on each host of that cluster")
    add("--output", type=Path, help=f"(default: TABLE.md in {OUTPUT / 'nccl'})")
    return parser


def train(
    table: Table, hosts: int, per_host: int, settings: dict[str, str] | None
) -> dict[Case, list[Result]]:
    """Without settings for the plugin, the jobs run on NCCL's sockets."""
    variables = {"NCCL_SOCKET_IFNAME": INTERFACE, "TORCHDYNAMO_DISABLE": "1"} | cuda.REUSE_MEMORY
    variables |= plugin_variables(None) if settings is None else settings
    command = [] if settings is None else [str(PLUGIN.with_name("gradwire")), "nccl", "--"]
    link = Link.parse(BASELINE_LINK if settings is None else table.link)
    with network(link, hosts) as spaces, tempfile.TemporaryDirectory() as name:
        script = [SCRIPT, name, *(case.name for case in table.cases)]
        script += [f"--model={table.model}", f"--steps={STEPS}"]
        prefixes = [[*on_host(space, host), *command] for host, space in enumerate(spaces)]
        for log in torchrun(script, prefixes, per_host, variables, Path(name), 3600):
            if networks(log) != {"gradwire" if command else "Socket"}:
                raise RuntimeError(f"NCCL chose another network:\n{log}")
            for line in re.findall(r"gradwire: .* sent .*", log):  # These explain a high share.
                print(line, file=sys.stderr)
        return {case: load(Path(name), case.name, hosts * per_host) for case in table.cases}


def row(case: Case, per_host: int, plain: list[Result], *coded: list[Result]) -> list[str]:
    if any(outcome(results) != outcome(plain) for results in coded):
        raise RuntimeError(f"{case.name}: the results differ")

    def sent_bytes(results: list[Result]) -> list[int]:
        return [sent for host in results[::per_host] for sent in host.sent_bytes[WARM_UP:]]

    plain_bytes = mean(sent_bytes(plain))
    columns = [[100 * sent / plain_bytes for sent in sent_bytes(results)] for results in coded]
    job = Job(1, case.doctor_dtype, 0, float(case.learning_rate))
    return [
        (JOBS | TRAINERS)[case.job],
        case.dtype,
        f"{len(plain) // per_host} x {per_host}",
        case.learning_rate,
        f"{plain_bytes / 1e6:.1f}",
        *(f"{mean(own):.1f}% ({min(own):.0f} to {max(own):.0f})" for own in columns),
        f"`--nccl {case.doctor_kind} --dtype {case.doctor_dtype}`",
        f"{share_of_bytes(job, case.doctor_kind, len(plain)):.1%}",
    ]


def run(args: argparse.Namespace) -> None:
    table = TABLES[args.table]._replace(model=args.model or TABLES[args.table].model)
    if args.hosts == 1:
        raise ValueError("--hosts: a single host sends nothing")
    if args.hosts or args.per_host:
        table = table._replace(clusters=[(args.hosts or 2, args.per_host or 1)])
    if any(case.job in TRAINERS for case in table.cases):
        cuda.install_trainers()
    else:
        cuda.install()
    about, rows = machine.provenance(), []
    for hosts, per_host in table.clusters:
        runs = [train(table, hosts, per_host, each) for each in [None, *table.columns.values()]]
        for case in table.cases:
            rows.append(row(case, per_host, *(run[case] for run in runs)))
            print(*rows[-1], sep=" | ", file=sys.stderr)
    heading = ["Job", "Type", "Ranks", "Learning rate", "NCCL's MB", *table.columns]
    results = markdown_table([*heading, "Doctor's flags", "Predicted"], rows)
    width, layers = GPT_SHAPES[table.model]
    method = (
        f"A byte-level transformer of {layers} layers and width {width} trains from random weights "
        f"with AdamW, without accumulating gradients. The link has {Link.parse(table.link)}."
    )
    title = f"Bytes {table.title} on {cuda.releases()}"
    output = args.output or OUTPUT / f"nccl/{args.table}.md"
    print(write_report(output, title, about, method, results, LEGEND))


if __name__ == "__main__":
    run_as_root(make_parser(), run)
