"""Measure training steps on shaped links against plain PyTorch. Needs root and iproute2.

Results are merged into training.json, from which training.md and the charts are generated.
bench/README.md describes the method.
"""

import argparse
import json
import os
import shutil
import signal
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from bench.common import machine
from bench.common.reports import OUTPUT
from bench.training import finetuning, report, speed_chart
from bench.training.captured import capture_missing, capture_missing_autocast
from bench.training.suites import DTYPES, MODELS, REAL_AUTOCAST, SUITES, TRAINERS, Case, select
from testbed import ROOT
from testbed.launch import run_ranks
from testbed.links import Link

Cases = dict[Case, list[str]]

ELEMENTS, NODE_ELEMENTS = 24_000_000, 5_000_000


def positive(text: str) -> int:
    if int(text) < 1:
        raise ValueError(text)
    return int(text)


def milliseconds(text: str) -> int:
    if int(text) < 0:
        raise ValueError(text)
    return int(text)


def one_rank_per_host(text: str) -> str:
    return f"{positive(text)}x1"


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--suites", nargs="+", choices=SUITES, default=list(SUITES))
    add("--steps", type=positive, default=5, help="timed steps per spec (default: 5)")
    add("--warm-up", type=positive, default=2, help="untimed steps before them (default: 2)")
    add(
        "--elements",
        type=positive,
        help=f"default: {ELEMENTS}, of which a quarter is used with latency; "
        f"{NODE_ELEMENTS} on any link if hosts have several ranks; some suites have their own",
    )
    add("--whole-models", action="store_true", help="replay every gradient instead of a sample")
    add("--captures", type=Path, default=ROOT / "build/gradients", help="from capture.py")
    add("--output", type=Path, default=OUTPUT / "training")
    add("--report-only", action="store_true", help="only regenerate the tables and the charts")
    add = parser.add_argument_group("replace the values of the selected suites").add_argument
    add("--links", nargs="+", help="bandwidth, round-trip time, loss: 1gbit, 300mbit+40ms+0.05%%")
    add("--models", nargs="+", help=", ".join(MODELS))
    add("--dtypes", nargs="+", choices=DTYPES)
    add("--layouts", nargs="+", help="hosts and ranks on each: 2x4")
    add("--ranks", nargs="+", type=one_rank_per_host, dest="layouts", metavar="N", help="as Nx1")
    add("--trainers", nargs="+", choices=TRAINERS, dest="kinds")
    add("--compute", nargs="+", type=milliseconds, metavar="MS", help="accelerator time per step")
    add(
        "--specs",
        nargs="+",
        help='gradwire specs; local:SPEC adds local_group="auto", and subgroup:SPEC a process '
        "group of the host's ranks; single:SPEC adds connections=1; fp16_hook and torch_zero are "
        "PyTorch's",
    )
    return parser


def selected_cases(args: argparse.Namespace) -> Cases:
    names = ("links", "models", "dtypes", "layouts", "kinds", "compute", "specs")
    overrides = {name: getattr(args, name) for name in names if getattr(args, name)}
    cases = select(replace(grid, **overrides) for name in args.suites for grid in SUITES[name])
    if not cases:
        raise ValueError("--specs: fp16_hook needs the trainer ddp, and torch_zero needs optimizer")
    for case, specs in cases.items():
        Link.parse(case.link)
        if case.compute_ms and case.kind in ("backend", "finetune"):
            raise ValueError(f"--compute: {case.kind} cannot simulate it; select other --suites")
        if case.dtype == REAL_AUTOCAST and case.kind in ("doctor", "finetune"):
            raise ValueError(f"--dtypes: {case.kind} takes no {REAL_AUTOCAST}; use autocast")
        if case.kind == "finetune" and specs != ["lossless"]:
            raise ValueError(
                "--specs: the finetune suite only runs lossless; select other --suites"
            )
        if case.kind != "finetune" and case.model not in MODELS:
            raise ValueError(f"model {case.model!r}: expected one of {', '.join(MODELS)}")
    return cases


def sample_elements(case: Case, requested: int | None) -> int:
    if case.elements:
        return requested or case.elements
    if case.per_host > 1:
        return requested or NODE_ELEMENTS
    is_slow = case.kind == "bytes" or Link.parse(case.link).round_trip_ms
    return max(1, (requested or ELEMENTS) // (4 if is_slow else 1))


def make_job(case: Case, specs: list[str], args: argparse.Namespace) -> dict[str, Any]:
    return {
        "case": asdict(case),
        "specs": specs,
        "captures": str(args.captures),
        "elements": None if args.whole_models else sample_elements(case, args.elements),
        "warm_up": args.warm_up,
        "steps": 1 if case.kind == "bytes" else args.steps,
    }


def measure(
    link: str, hosts: int, per_host: int, cases: Cases, args: argparse.Namespace
) -> Iterator[report.Row]:
    """Run the cases of one network. All replayed cases share one set of processes."""
    if jobs := [make_job(case, cases[case], args) for case in cases if case.kind != "finetune"]:
        with tempfile.TemporaryDirectory() as folder:
            Path(folder, "jobs.json").write_text(json.dumps(jobs))
            rows = Path(folder, "rows.jsonl")
            rows.touch()
            worker = [sys.executable, "-m", "bench.training.worker", folder]
            commands = [[*worker, str(host), str(hosts), str(per_host)] for host in range(hosts)]
            try:
                run_ranks(link, commands, per_host=per_host)
            finally:  # finished cases survive a failure or an interrupt
                yield from map(json.loads, rows.read_text().splitlines())
    for case in cases:
        if case.kind == "finetune":
            row = finetuning.compare(case, args.warm_up, args.steps)
            print(report.summary(row), flush=True)
            yield row


def main() -> None:
    parser = make_parser()
    args = parser.parse_args()
    try:
        cases = {} if args.report_only else selected_cases(args)
    except ValueError as error:
        parser.error(str(error))
    if cases and (os.geteuid() != 0 or not (shutil.which("ip") and shutil.which("tc"))):
        parser.error("shaping links needs root and the ip and tc commands of iproute2")
    for number in (signal.SIGTERM, signal.SIGHUP):  # unwind, which removes the namespaces
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    revision = machine.committed_revision() if cases else None
    capture_missing({case.model for case in cases if case.kind != "finetune"}, args.captures)
    for model in MODELS:
        counts = {c.micro_batches for c in cases if (c.model, c.dtype) == (model, REAL_AUTOCAST)}
        capture_missing_autocast(model, counts, args.captures)

    by_network: dict[tuple[str, int, int], Cases] = defaultdict(dict)
    for case, specs in cases.items():
        by_network[case.link, case.hosts, case.per_host][case] = specs
    host = "{cpu}, {cores} cores".format(**machine.machine())
    source = f"`{machine.command_line()}`, revision {revision}, {host}"
    args.output.mkdir(parents=True, exist_ok=True)
    results, failures = args.output / "training.json", []
    for network, group in by_network.items():
        try:
            for row in measure(*network, group, args):
                if "error" in row:
                    failures.append(report.summary(row))
                else:
                    report.merge(results, [row | {"source": source}])
        except (RuntimeError, OSError) as error:
            failures.append(str(error))

    rows = report.merge(results, [])
    results.with_suffix(".md").write_text(report.markdown(rows))
    speed_chart.draw(rows, results.with_suffix(".png"))
    speed_chart.draw_nodes(rows, results.with_name("nodes.png"))
    speed_chart.draw_summary(rows, results.with_name("summary.png"))
    if failures:
        sys.exit("\n".join(failures))


if __name__ == "__main__":
    main()
