"""Compare the plugin with the last release's, and name the reports to renew. Needs root.

Each report has a short probe, which runs its benchmark with the release as `--baseline`. A report
differs if two runs of its probe show the same figure to be higher, or both show it to be lower.
"""

import argparse
import re
import subprocess
from pathlib import Path

from bench.common.reports import OUTPUT
from bench.nccl.command import run_as_root
from bench.nccl.renew import run_module
from testbed import ROOT, revisions
from testbed.nccl.ranks import PLUGIN

#: These are a module of bench.nccl and its arguments, by the report that they stand for.
PROBES = {
    "jobs": "jobs --model deep --jobs ddp full_bf16 --steps 5",
    "clusters": "jobs --model deep --jobs full --per-host 2 --link 300mbit --untimed",
    "latency": "latency --link 1gbit 10gbit --kib 32 256 1024 --rounds 10",
    "map": "map --operations all_gather send --kib 64 1024 --round-trips 0 10",
    "cores": "cores --jobs fsdp --gigabits 10",
}
#: These columns are relative to the baseline.
COLUMNS = ("Speed-up", "Bytes", "Of the baseline's")
#: A smaller difference changes no advice in the manual.
TOLERANCE = 0.05


def build_last_release() -> Path:
    commit = revisions.commit_of((ROOT / ".ci/last-release").read_text().strip())
    tree = ROOT / "build/last-release" / commit
    revisions.unpack_for_build(commit, tree)
    if subprocess.call([tree / "scripts/build.sh", "release", "gradwire_nccl_plugin"]):
        raise RuntimeError(f"cannot build the plugin of {commit}")
    return tree / "build/release" / PLUGIN.name


def differences(report: str) -> set[str]:
    """Describe the figures whose median is beyond the tolerance, and whose spread excludes 1."""
    lines = [line[2:-2].split(" | ") for line in report.splitlines() if line.startswith("| ")]
    found, figures = set(), 0
    for number, row in enumerate(lines[2:], 1):
        for column, cell in zip(lines[0], row, strict=True):
            if column not in COLUMNS or " to " not in cell:
                continue
            figures += 1
            unit = 100 if "%" in cell else 1
            middle, low, high = (float(each) / unit for each in re.findall(r"[\d.]+", cell))
            if middle > 1 + TOLERANCE and low > 1:
                found.add(f'row {number}: "{column}" is higher')
            if middle < 1 - TOLERANCE and high < 1:
                found.add(f'row {number}: "{column}" is lower')
    if not figures:
        raise RuntimeError(f"this report has no figure to compare:\n{report}")
    return found


def probe(name: str, baseline: str, report: Path) -> set[str]:
    run_module(
        [*f"bench.nccl.{PROBES[name]}".split(), f"--baseline={baseline}", f"--output={report}"]
    )
    return differences(report.read_text())


def run(args: argparse.Namespace) -> None:
    baseline = args.baseline or str(build_last_release())
    verdicts, outdated = [], []
    for name in PROBES:
        report = OUTPUT / f"nccl/release/{name}.md"
        if found := probe(name, baseline, report):
            found &= probe(name, baseline, report)
        verdicts += [f"{report}: {each}" for each in sorted(found) or ["no difference"]]
        outdated += [name] if found else []
    print(*verdicts, sep="\n")
    if {"jobs", "cores"} & set(outdated):
        outdated.append("headlines")
    if outdated:
        print(f'Renew them with: make bench-plugin RENEW_ARGS="--reports {" ".join(outdated)}"')


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--baseline", help="a plugin's path (default: build .ci/last-release)")
    run_as_root(parser, run)
