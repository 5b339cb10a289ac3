"""Count the bytes of training jobs under `gradwire nccl`, beside the doctor's predictions.

They run on the CUDA build of PyTorch, with a stand-in for the GPU. Needs root and iproute2.
"""

from __future__ import annotations

import argparse
import os
from dataclasses import replace
from pathlib import Path
from statistics import mean
from typing import NamedTuple

from gradwire.doctor.job import Job
from gradwire.doctor.nccl.traffic import share_of_bytes

from bench.common import machine
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table
from bench.nccl.command import positive, run_as_root
from bench.nccl.spread import with_spread
from bench.nccl.training import FAST_LINK, Case, Measured, compare
from testbed import cuda
from testbed.links import Link
from testbed.nccl.contender import Contender
from testbed.nccl.ranks import PLUGIN
from testbed.training import GPT_SHAPES, JOBS, SMALL, TRAINERS


class Row(NamedTuple):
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
    rows: list[Row]
    clusters: list[tuple[int, int]]  #: These are the hosts, and the ranks on each.
    model: str
    #: Each column has a contender.
    columns: dict[str, str]
    #: The link is slow because all stand-ins for GPUs may have to share two cores.
    link: str = "300mbit"
    #: The collectives of a cluster are timed too, if this machine has a core for each rank.
    is_timed: bool = False


TRAINER_ROWS = [
    Row("ddp_autocast", "bf16", "ddp", "autocast"),
    Row("ddp_autocast", "fp16", "ddp", "autocast_fp16"),
    Row("torchtitan", "bf16", "fsdp", "autocast"),
    Row("torchtitan", "f32", "fsdp", "f32"),
    Row("zero2", "bf16", "zero2", "bf16"),
    Row("zero2", "fp16", "zero2", "fp16"),
    Row("zero3", "bf16", "zero3", "bf16"),
    Row("zero3", "fp16", "zero3", "fp16"),
    Row("zero3_lora", "bf16", "lora", "bf16"),
    Row("zero3_lora", "fp16", "lora", "fp16"),
    Row("megatron", "bf16", "megatron", "autocast"),
    Row("megatron", "fp16", "megatron", "fp16"),
]
CLUSTER_ROWS = [
    Row(job, "bf16", kind, "autocast", rate)
    for job, kind in [("full", "fsdp"), ("ddp_autocast", "ddp")]
    for rate in ("2e-5", "3e-4")
]
DEFAULT = {"Default": "gradwire"}
FORCED = {"With `always`": "gradwire,GRADWIRE_NCCL_COMPRESS=always"}
TABLES = {
    "shares": Table("of common trainers", TRAINER_ROWS, [(2, 2)], SMALL, DEFAULT | FORCED),
    "clusters": Table(
        "by cluster", CLUSTER_ROWS, [(2, 1), (3, 2), (2, 8), (3, 4)], "deep", DEFAULT, is_timed=True
    ),
}
WARM_UP = 4
STEPS = 6
LEGEND = (
    "*Ranks* are hosts times ranks per host. *MB* is the mean that left a host in each step after "
    f"the first {WARM_UP}, with TCP's headers. *Default* is the mean share of those bytes that the "
    "plugin sent with its default settings, and its range covers the hosts and steps. *Predicted* "
    "is the doctor's share for these ranks and this learning rate. *Speed-up* is that of the "
    "collectives, each timed between two barriers, and needs a core for every rank. All losses "
    "and final weights were bit-identical."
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


def cells(row: Row, plain: Measured, *coded: Measured) -> list[str]:
    hosts, per_host = plain.case.hosts, plain.case.per_host
    plain_bytes = mean(plain.each_hosts_bytes)
    columns = [[sent / plain_bytes for sent in own.each_hosts_bytes] for own in coded]
    job = Job(1, row.doctor_dtype, 0, float(row.learning_rate))
    return [
        (JOBS | TRAINERS)[row.job],
        row.dtype,
        f"{hosts} x {per_host}",
        row.learning_rate,
        f"{plain_bytes / 1e6:.1f}",
        *(f"{mean(own):.1%} ({min(own):.0%} to {max(own):.0%})" for own in columns),
        f"`--nccl {row.doctor_kind} --dtype {row.doctor_dtype}`",
        f"{share_of_bytes(job, row.doctor_kind, hosts * per_host):.1%}",
        with_spread(coded[0].speed_ups(plain)) if any(plain.seconds) else "-",
    ]


def measure(table: Table, hosts: int, per_host: int) -> list[list[str]]:
    is_timed = table.is_timed and hosts * per_host <= len(os.sched_getaffinity(0))
    case = Case(
        [row.name for row in table.rows],
        Link.parse(table.link),
        STEPS,
        WARM_UP,
        hosts,
        per_host,
        options=[f"--model={table.model}", *(["--timed"] if is_timed else [])],
        variables=cuda.REUSE_MEMORY | {"TORCHDYNAMO_DISABLE": "1"},
    )
    contenders = [Contender.parse(text, PLUGIN) for text in ["socket", *table.columns.values()]]
    baseline = case if is_timed else replace(case, link=FAST_LINK)
    # The plugin's messages explain a high share.
    results = compare(case, contenders, baseline_case=baseline, verbose=True)
    return [cells(row, *results[row.name]) for row in table.rows]


def run(args: argparse.Namespace) -> None:
    table = TABLES[args.table]._replace(model=args.model or TABLES[args.table].model)
    if args.hosts == 1:
        raise ValueError("--hosts: a single host sends nothing")
    if args.hosts or args.per_host:
        table = table._replace(clusters=[(args.hosts or 2, args.per_host or 1)])
    if any(row.job in TRAINERS for row in table.rows):
        cuda.install_trainers()
    about = machine.provenance()
    rows = [row for cluster in table.clusters for row in measure(table, *cluster)]
    heading = ["Job", "Type", "Ranks", "Learning rate", "NCCL's MB", *table.columns]
    results = markdown_table([*heading, "Doctor's flags", "Predicted", "Speed-up"], rows)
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
