"""Compare the share that a rehearsal on four GPUs reports with that of the same job on 2 x 2.

The jobs run on the CUDA build of PyTorch, with a stand-in for the GPU. Needs root and iproute2.
"""

import argparse
import re
import tempfile
from pathlib import Path
from statistics import mean

from bench.common import machine
from bench.common.reports import write_report
from bench.common.tables import markdown_table, table
from bench.nccl.command import DEFAULT, positive, run_as_root
from bench.nccl.training import BYTES_LEGEND, FAST_LINK, Case, compare
from testbed import cuda
from testbed.links import Link
from testbed.nccl.contender import Contender
from testbed.nccl.ranks import PLUGIN
from testbed.nccl.torchrun import torchrun
from testbed.training import JOBS, SCRIPT, SMALL, local_model

HOSTS, PER_HOST = 2, 2
HEADING = ["Job", "Rehearsal", f"{HOSTS} x {PER_HOST}", "Difference, points"]


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    jobs = ["ddp_autocast", "full", "lora", "zero3"]
    add("--jobs", nargs="+", choices=JOBS, default=jobs, help=DEFAULT)
    add("--link", default="100mbit", help=f"between the cluster's nodes {DEFAULT}")
    add("--model", default=SMALL, help=f"or a pretrained model's name {DEFAULT}")
    add("--steps", type=positive, default=36, help=DEFAULT)
    add("--output", type=Path, help="also write the table to this Markdown file")
    return parser


def rehearsed_percent(job: str, options: list[str]) -> float:
    command = [str(PLUGIN.with_name("gradwire")), "nccl", "--rehearse", "--"]
    with tempfile.TemporaryDirectory() as folder:
        script = [SCRIPT, folder, job, *options]
        (log,) = torchrun(script, [command], HOSTS * PER_HOST, cuda.REUSE_MEMORY, Path(folder))
    summary = log[log.rindex("gradwire: ") :]
    print(summary, flush=True)
    found = re.search(r"Once warm, the plugin sent ([\d.]+)%", summary)
    if not found:
        raise RuntimeError(f"{job}: the rehearsal gave no share; see its summary above")
    return float(found[1])


def cluster_percents(jobs: list[str], link: Link, steps: int, options: list[str]) -> list[float]:
    case = Case(jobs, link, steps, steps // 2, HOSTS, PER_HOST, options=options)
    baseline = Case(jobs, FAST_LINK, 3, 2, HOSTS, PER_HOST, options=options)
    contenders = [Contender.parse(name, PLUGIN) for name in ("socket", "gradwire")]
    results = compare(case, contenders, baseline_case=baseline)
    return [100 * mean(coded.byte_shares(plain)) for plain, coded in results.values()]


def run(args: argparse.Namespace) -> None:
    link, options = Link.parse(args.link), [f"--model={local_model(args.model)}"]
    about, rows = machine.provenance(), []
    on_cluster = cluster_percents(args.jobs, link, args.steps, options)
    for job, real in zip(args.jobs, on_cluster, strict=True):
        print(f"{JOBS[job]}: the cluster sent {real:.1f}%", flush=True)
        own = rehearsed_percent(job, [*options, f"--steps={args.steps}"])
        rows.append([JOBS[job], f"{own:.1f}%", f"{real:.1f}%", f"{own - real:+.1f}"])
    print(table(HEADING, rows))
    if args.output:
        write_report(
            args.output,
            f"Rehearsals on {cuda.releases()}",
            about,
            f"The model `{Path(args.model).name}` trains for {args.steps} steps under `gradwire "
            f"nccl --rehearse`, and on a cluster at {link} with default settings.",
            markdown_table(HEADING, rows),
            "The cluster's share is the mean of the second half of the steps, over the "
            f"bytes on NCCL's sockets. {BYTES_LEGEND}",
        )


if __name__ == "__main__":
    run_as_root(make_parser(), run)
