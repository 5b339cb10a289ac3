"""Compare what one machine predicts with what two nodes send under GRADWIRE_NCCL_COMPRESS=always.

A rehearsal on four GPUs is compared with 2 x 2, and the doctor on two GPUs with 2 x 6. The jobs run
on the CUDA build of PyTorch, with a stand-in for the GPU. Needs root and iproute2.
"""

import argparse
import json
import re
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from statistics import mean

from gradwire.doctor.nccl.records import RECORD

from bench.common import machine
from bench.common.reports import write_report
from bench.common.tables import markdown_table, table
from bench.nccl.command import DEFAULT, positive, run_as_root
from bench.nccl.training import BYTES_LEGEND, FAST_LINK, Case, Measured, train, train_with_logs
from testbed import cuda
from testbed.links import Link
from testbed.nccl.contender import Contender
from testbed.nccl.ranks import PLUGIN
from testbed.nccl.torchrun import torchrun
from testbed.training import HYBRID_JOBS, JOBS, SCRIPT, SMALL, local_model

NAMES = JOBS | HYBRID_JOBS
#: The doctor's --nccl has these names for the jobs. Both send f32 gradients of a bf16 computation.
DOCTOR_KINDS = {"ddp_autocast": "ddp", "full": "fsdp"}
DOCTOR_STEPS = 8
REHEARSAL_HEADING = ["Job", "Rehearsal", "2 x 2", "Difference, points", "History", "Held", "Ratio"]
DOCTOR_HEADING = ["Job", "Doctor with --ranks 12", "2 x 6", "Difference, points"]


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    jobs = ["ddp_autocast", "full", "lora", "zero3", *HYBRID_JOBS]
    add("--jobs", nargs="*", choices=NAMES, default=jobs, help=f"to rehearse {DEFAULT}")
    add("--doctor", nargs="*", choices=DOCTOR_KINDS, default=list(DOCTOR_KINDS), help=DEFAULT)
    add("--link", default="1gbit", help=f"between the cluster's nodes {DEFAULT}")
    add("--model", default=SMALL, help=f"or a pretrained model's name {DEFAULT}")
    add("--steps", type=positive, default=40, help=f"of a rehearsed job {DEFAULT}")
    add("--output", type=Path, help="also write the tables to this Markdown file")
    return parser


def rehearse(job: str, case: Case) -> tuple[float, float]:
    """Return the summary's share in percent, and its history in MB."""
    command = [str(PLUGIN.with_name("gradwire")), "nccl", "--rehearse", "--"]
    with tempfile.TemporaryDirectory() as folder:
        script = [SCRIPT, folder, job, f"--steps={case.steps}", *case.options]
        (log,) = torchrun(script, [command], 2 * case.per_host, case.variables, Path(folder))
    summary = log[log.rindex("gradwire: ") :]
    print(summary, flush=True)
    share = re.search(r"Once warm, the plugin sent ([\d.]+)%", summary)
    history = re.search(r"History +(?:None|.* ([\d.]+) ([MG])B)", summary)
    if not share or not history:
        raise RuntimeError(f"{job}: the rehearsal gave no figure; see its summary above")
    return float(share[1]), float(history[1] or 0) * (1000 if history[2] == "G" else 1)


def doctors_percent(job: str, ranks: int) -> float:
    # The predicted share depends on neither the model's size nor the time of a step.
    script = ["-m", "gradwire.doctor", f"--nccl={DOCTOR_KINDS[job]}", f"--ranks={ranks}", "--json"]
    script += ["--dtype=autocast", "--parameters=1M", "--step-ms=1"]
    with tempfile.TemporaryDirectory() as folder:
        (log,) = torchrun(script, [[]], 2, {}, Path(folder))
    found, _ = json.JSONDecoder().raw_decode(log, log.index("{\n"))
    return 100 * float(found["prediction"]["bytes_share"])


def on_sockets(case: Case) -> dict[str, Measured]:
    case = replace(case, link=FAST_LINK, steps=3, warm_up=2)
    runs = train(case, Contender.parse("socket", PLUGIN))
    return {job: Measured(case, [run]) for job, run in runs.items()}


def on_cluster(case: Case, plain: dict[str, Measured]) -> tuple[list[float], float]:
    """Return each job's share in percent, and the MB of history on the node that has held most."""
    settings = "gradwire,GRADWIRE_NCCL_COMPRESS=always,GRADWIRE_NCCL_REPORT=json"
    runs, logs = train_with_logs(case, Contender.parse(settings, PLUGIN))
    shares = [mean(Measured(case, [run]).byte_shares(plain[job])) for job, run in runs.items()]
    return [100 * share for share in shares], max(map(held_bytes, logs)) / 1e6


def held_bytes(log: str) -> int:
    records = map(json.loads, RECORD.findall(log))
    return sum({record["pid"]: record["history"]["peak_bytes"] for record in records}.values())


def share_cells(job: str, predicted: float, real: float) -> list[str]:
    print(f"{NAMES[job]}: predicted {predicted:.1f}%, and the cluster sent {real:.1f}%", flush=True)
    return [NAMES[job], f"{predicted:.1f}%", f"{real:.1f}%", f"{predicted - real:+.1f}"]


def rehearsal_rows(case: Case) -> Iterator[list[str]]:
    plain = on_sockets(case)
    for job in case.jobs:
        predicted, history = rehearse(job, case)
        # The job runs alone, so that the history holds nothing of another.
        (real,), held = on_cluster(replace(case, jobs=[job]), plain)
        ratio = f"{history / held:.2f}" if held else "-"
        yield [*share_cells(job, predicted, real), f"{history:.1f} MB", f"{held:.1f} MB", ratio]


def doctor_rows(case: Case) -> Iterator[list[str]]:
    percents, _ = on_cluster(case, on_sockets(case))
    for job, real in zip(case.jobs, percents, strict=True):
        yield share_cells(job, doctors_percent(job, 2 * case.per_host), real)


def run(args: argparse.Namespace) -> None:
    cuda.install()
    link, options = Link.parse(args.link), [f"--model={local_model(args.model)}"]
    about, tables = machine.provenance(), []
    for heading, measure, jobs, steps, per_host in [
        (REHEARSAL_HEADING, rehearsal_rows, args.jobs, args.steps, 2),
        (DOCTOR_HEADING, doctor_rows, args.doctor, DOCTOR_STEPS, 6),
    ]:
        if jobs:
            rows = list(measure(Case(jobs, link, steps, steps // 2, 2, per_host, options=options)))
            print(table(heading, rows), flush=True)
            tables.append(markdown_table(heading, rows))
    if args.output:
        write_report(
            args.output,
            f"Rehearsals on {cuda.releases()}",
            about,
            f"The model `{Path(args.model).name}` trains for {args.steps} steps under `gradwire "
            f"nccl --rehearse` and on 2 x 2, and for {DOCTOR_STEPS} steps on 2 x 6. The clusters "
            f"run at {link} with `GRADWIRE_NCCL_COMPRESS=always`. The doctor runs on two GPUs.",
            *tables,
            "A cluster's share is the mean of the second half of the steps, over the "
            f"bytes on NCCL's sockets. {BYTES_LEGEND} *History* is the rehearsal's figure, and "
            "*Held* is the sum of the ranks' peaks on the node of 2 x 2 that held most.",
        )


if __name__ == "__main__":
    run_as_root(make_parser(), run)
