"""Time whole steps on NCCL's sockets and on the plugin, beside the doctor's predictions.

The jobs run on the CUDA build of PyTorch, without barriers. The stand-in's matrix products also
sleep, so that most of the computation leaves the CPU free, as a GPU does. Needs root.
"""

import argparse
from dataclasses import replace
from pathlib import Path
from statistics import mean, median

from gradwire.doctor.job import Job
from gradwire.doctor.nccl.findings import Findings, judge

from bench.common import machine
from bench.common.reports import write_report
from bench.common.tables import markdown_table, table
from bench.nccl.command import DEFAULT, positive, run_as_root
from bench.nccl.doctor.launch import run_doctor
from bench.nccl.spread import SPREAD_LEGEND, with_spread
from bench.nccl.training import FAST_LINK, Case, Measured, compare
from testbed import cuda
from testbed.links import Link
from testbed.nccl.contender import Contender
from testbed.nccl.ranks import PLUGIN
from testbed.training import GPT_SHAPES, JOBS
from testbed.training.task import TOKENS, Task

HOSTS, WARM_UP = 2, 3
#: For each job: the doctor's name and dtype for it, the operations per parameter and token, and the
#: bytes per parameter that one of two ranks sends in a step. LoRA's few gradients do not matter.
KINDS = {
    "ddp": ("ddp", "bf16", 6, 2),
    "full": ("fsdp", "autocast", 6, 4),
    "lora": ("lora", "bf16", 4, 2),
}
HEADING = ["Job", "Link", "Communication", "NCCL ms", "Predicted", "Plugin ms", "Predicted"]
HEADING += ["Speed-up", "Advised"]
LEGEND = (
    "*Communication* is the time that NCCL's bytes take on the link, over the step on a single "
    f"device. Times are medians after {WARM_UP} steps of warm-up. *Predicted* is the error of the "
    "doctor, which runs on each link and is given that single-device step. *Advised* says "
    f"whether it recommends the plugin. {SPREAD_LEGEND} All losses and weights were bit-identical."
)


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--jobs", nargs="+", choices=KINDS, default=list(KINDS), help=DEFAULT)
    add("--link", nargs="+", default=["100mbit", "400mbit", "1.6gbit"], help=DEFAULT)
    add(
        "--balanced", default="500mbit", help=f"matrix products take as long as this link {DEFAULT}"
    )
    add("--model", choices=GPT_SHAPES, default="deep", help=DEFAULT)
    add("--per-host", type=int, choices=range(1, 9), default=1, help=f"ranks per host {DEFAULT}")
    add("--steps", type=positive, default=3, help=f"steps after the warm-up {DEFAULT}")
    add("--output", type=Path, help="also write the table to this Markdown file")
    add("--chart", type=Path, help="draw the speed-ups in this PNG file")
    return parser


def case_of(link: Link, args: argparse.Namespace) -> Case:
    bytes_per_s = Link.parse(args.balanced).megabits * 1e6 / 8
    speeds = [str(KINDS[job][2] * TOKENS * bytes_per_s / KINDS[job][3]) for job in args.jobs]
    return Case(
        args.jobs,
        link,
        WARM_UP + args.steps,
        WARM_UP,
        HOSTS,
        args.per_host,
        script=str(Path(__file__).with_name("rank.py")),
        options=[f"--model={args.model}", "--flops", *speeds],
        variables={},
    )


def cells(plain: Measured, coded: Measured, doctor: Findings) -> list[str]:
    judge(doctor)
    if doctor.prediction is None:
        raise RuntimeError(f"the doctor has failed. {doctor.advice}")
    link_s = mean(plain.sent_bytes) * 8 / (plain.case.link.megabits * 1e6)
    plain_s, coded_s = median(plain.seconds), median(coded.seconds)
    return [
        f"{link_s / doctor.job.compute_s:.2f}",
        f"{1e3 * plain_s:.0f}",
        f"{doctor.prediction.plain_s / plain_s - 1:+.0%}",
        f"{1e3 * coded_s:.0f}",
        f"{doctor.prediction.plugin_s / coded_s - 1:+.0%}",
        with_spread(coded.speed_ups(plain)),
        "yes" if doctor.advice.startswith("Start") else "no",
    ]


def run(args: argparse.Namespace) -> None:
    links, provenance = list(map(Link.parse, args.link)), machine.provenance()
    model = Task(args.model, 0, 0, False, print, "meta").model()
    parameters = sum(parameter.numel() for parameter in model.parameters())
    contenders = [Contender.parse(name, PLUGIN) for name in ("socket", "gradwire")]
    alone = compare(replace(case_of(FAST_LINK, args), hosts=1, per_host=1), contenders[:1])
    rows = []
    for link in links:
        case = case_of(link, args)
        for job, (plain, coded) in compare(case, contenders).items():
            kind, dtype, *_ = KINDS[job]
            described = Job(parameters, dtype, median(alone[job][0].seconds))
            doctor = replace(run_doctor(kind, parameters, dtype, case), job=described)
            rows.append([JOBS[job], str(link), *cells(plain, coded, doctor)])
        print(table(HEADING, rows[-len(args.jobs) :]), end="\n\n", flush=True)
    if args.output:
        write_report(
            args.output,
            f"Whole steps on {cuda.releases()}",
            provenance,
            f"A GPT of {parameters:,} parameters trains in bf16 on {HOSTS} x {args.per_host} "
            "ranks, on a stand-in for the GPU.",
            markdown_table(HEADING, sorted(rows, key=lambda row: row[0])),
            LEGEND,
        )
    if args.chart:
        from bench.nccl.chart import draw_steps

        title = (
            f"A GPT of {parameters // 10**6} million parameters on emulated links, with "
            f"bit-identical results\n{cuda.releases()}"
        )
        shown = [dict(zip(HEADING, row, strict=True)) for row in rows]
        draw_steps(f"{title}, on a stand-in for the GPU", shown, args.chart)


if __name__ == "__main__":
    run_as_root(make_parser(), run)
