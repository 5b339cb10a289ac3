"""Compare the doctor's step times on a long link with those scaled from layers of 50 MiB.

Both run on the CUDA build of PyTorch, with a stand-in for the GPU. Needs root and iproute2.
"""

import argparse
import time
from dataclasses import replace
from pathlib import Path
from statistics import median

from gradwire.doctor.nccl.findings import Findings, judge

from bench.common import machine
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table
from bench.nccl.command import DEFAULT, run_as_root
from bench.nccl.doctor import LAYER_ELEMENTS, LAYERS
from bench.nccl.doctor.launch import run_doctor
from bench.nccl.training import Case, Measured, compare
from testbed import cuda
from testbed.links import Link
from testbed.nccl.contender import Contender
from testbed.nccl.ranks import PLUGIN

PARAMETERS = 10**9
#: The doctor times the same all-gathers for both kinds, so one run for the first serves both.
KINDS = ["fsdp", "lora"]
HEADING = ["Kind", "Transport", "From layers, s", "The doctor, s", "Ratio", "Advised"]


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--link", default="300mbit+40ms", help=DEFAULT)
    parser.add_argument("--output", type=Path, default=OUTPUT / "nccl/doctor.md", help=DEFAULT)
    return parser


def rows_of(doctor: Findings, plain: Measured, coded: Measured) -> list[list[str]]:
    judge(doctor)
    if doctor.prediction is None:
        raise RuntimeError(f"the doctor has failed. {doctor.advice}")
    advised, rows = "yes" if doctor.advice.startswith("Start") else "no", []
    for transport, measured, predicted_s in [
        ("NCCL", plain, doctor.prediction.plain_s),
        ("Plugin", coded, doctor.prediction.plugin_s),
    ]:
        scaled_s = median(measured.seconds) * PARAMETERS / (LAYERS * LAYER_ELEMENTS)
        figures = f"{scaled_s:.1f}", f"{predicted_s:.1f}", f"{predicted_s / scaled_s:.2f}"
        rows.append([f"`{doctor.kind}`", transport, *figures, advised])
    return rows


def run(args: argparse.Namespace) -> None:
    link, about = Link.parse(args.link), machine.provenance()
    case = Case(KINDS, link, steps=5, warm_up=3, script=str(Path(__file__).with_name("rank.py")))
    contenders = [Contender.parse(name, PLUGIN) for name in ("socket", "gradwire")]
    layers = compare(case, contenders, baseline_case=replace(case, steps=3, warm_up=1))
    began = time.monotonic()
    doctor = run_doctor(KINDS[0], PARAMETERS, "bf16", case)
    method = (
        f"Two hosts of one rank are connected by a link of {link}. The model has {PARAMETERS:,} "
        f"parameters in bf16, and takes no time to compute. The doctor ran for "
        f"{time.monotonic() - began:.0f} s."
    )
    rows = [row for kind in KINDS for row in rows_of(replace(doctor, kind=kind), *layers[kind])]
    legend = (
        f"*From layers* is the median of two warm steps on {LAYERS} layers of 50 MiB, scaled to "
        "the model. *Ratio* is the doctor's step over that. *Advised* says whether the doctor "
        "recommends the plugin."
    )
    title = f"The doctor's step times on {cuda.releases()}"
    print(write_report(args.output, title, about, method, markdown_table(HEADING, rows), legend))


if __name__ == "__main__":
    run_as_root(make_parser(), run)
