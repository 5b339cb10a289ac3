"""Fine-tune DistilGPT2 under FSDP2 on NCCL, on the plugin, and with lossy gradients beside it.

Whole runs give the losses and the bytes, and short runs on slow links give the time of a step. It
needs root, takes up to two hours, and resumes.
"""

import argparse
import json
import math
import tempfile
from pathlib import Path
from statistics import mean, median, stdev
from typing import Any

from matplotlib.figure import Figure

from bench.common import machine
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table
from bench.methods.distilgpt2 import MODEL
from bench.methods.rates import FIRST_RATES, STEPS
from bench.nccl.run import positive, run_as_root
from testbed import cuda
from testbed.links import INTERFACE, Link, network, on_host
from testbed.nccl.contender import Contender
from testbed.nccl.ranks import PLUGIN
from testbed.nccl.torchrun import torchrun
from testbed.training import local_model

RATES = FIRST_RATES | {"topk": 8e-4}
CHARTED = [spec for spec in RATES if spec != "dense"]
COLORS = ["#009e73", "#cc79a7", "#d55e00", "#56b4e9", "#000000"]
#: On the first link, the CPU limits all lossy methods. The second one tells them apart.
SLOW_LINKS = ["300mbit", "50mbit"]
FAST_LINK = "100gbit"
WITH_PLUGIN = "gradwire,NCCL_NET=gradwire"
#: The timed steps follow the warm-up, so they have the highest rate and the largest deltas.
TIMED_STEPS = slice(5, 10)
HEADING = ["Spec", "Rate", "Test loss", "Kept", "Bytes, of NCCL's"]
HEADING += [f"Step at {Link.parse(link)}, s" for link in SLOW_LINKS]
LEGEND = (
    "*Kept* is the share of the dense run's fall in test loss. *Bytes* cover the whole run, on an "
    "unshaped link with the plugin's compression forced on. A timed run has the plugin's default "
    "settings, and gives the median of steps 6 to 10. The runs of a column take turns. *Step* is "
    "their mean, with its standard error. In every row, the C library reuses freed memory, as a "
    "GPU's allocator would.\n"
)
Runs = dict[str, Any]
Job = tuple[str, str, str, int]  #: the arguments of `train`


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    add, default = parser.add_argument, "(default: %(default)s)"
    add("--output", type=Path, default=OUTPUT / "nccl", help="resumes the runs there")
    add("--untimed", action="store_true", help="only the runs that need no quiet machine")
    add("--repeats", type=positive, default=3, help=f"timed runs of each kind {default}")
    add("--charted", choices=RATES, nargs="+", default=CHARTED, help=default)
    return parser


def train(spec: str, transport: str, link: str, stop: int) -> Any:
    script = [str(Path(__file__).with_name("rank.py")), spec, *map(str, (RATES[spec], STEPS, stop))]
    variables = Contender.parse(f"{transport},NCCL_SOCKET_IFNAME={INTERFACE}", PLUGIN).variables
    with network(Link.parse(link), 2) as spaces, tempfile.TemporaryDirectory() as folder:
        prefixes = [on_host(space, host) for host, space in enumerate(spaces)]
        torchrun(script, prefixes, 1, variables | cuda.REUSE_MEMORY, Path(folder), 60 * stop)
        return json.loads(Path(folder, "run.json").read_text())


def timed_steps_s(runs: Runs, link: str, name: str) -> list[float]:
    """Return the step time of each repeat."""
    repeats = [run for key, run in runs.items() if key.rpartition(" ")[0] == f"{link} {name}"]
    return [median(run["seconds"][TIMED_STEPS]) for run in repeats]


def mean_and_error(values: list[float]) -> str:
    error = f" ± {stdev(values) / math.sqrt(len(values)):.2f}" if len(values) > 1 else ""
    return f"{mean(values):.2f}{error}"


def report(runs: Runs) -> str:
    def times(name: str) -> list[str]:
        return [mean_and_error(timed_steps_s(runs, link, name)) for link in SLOW_LINKS]

    (_, first), *_, (_, dense) = runs["dense"]["curve"]
    plain_bytes = runs[f"{SLOW_LINKS[0]} unshaped 0"]["sent"][-1]
    rows = [["dense, on NCCL's sockets", "", "", "", "1", *times("sockets")]]
    for spec, rate in RATES.items():
        loss = runs[spec]["curve"][-1][1]
        share = mean(runs[spec]["sent"]) / plain_bytes
        scores = [f"{loss:.3f}", f"{(first - loss) / (first - dense):.1%}", f"{share:.3f}"]
        rows.append([f"`{spec}`", f"{rate:.1e}", *scores, *times(spec)])
    rows.append(["dense, on NCCL's sockets, unshaped", "", "", "", "1", *times("unshaped")])
    repeats = len(timed_steps_s(runs, SLOW_LINKS[-1], "unshaped"))
    return (
        f"DistilGPT2 trains for {STEPS} steps from a loss of {first:.3f}, on 2 hosts. Each step "
        f"time comes from {repeats} runs.\n\n{markdown_table(HEADING, rows)}\n{LEGEND}"
    )


def draw(runs: Runs, specs: list[str], path: Path) -> None:
    figure = Figure(figsize=(10, 3.8), layout="constrained")
    lines = [
        ("NCCL's sockets", "dense", "sockets", "#e69f00"),
        ("The plugin", "dense", "dense", "#08519c"),
        *((f"The plugin and {s}", s, s, c) for s, c in zip(specs, COLORS, strict=False)),
    ]
    panels = figure.subplots(1, len(SLOW_LINKS), sharey=True)
    for axes, link in zip(panels, SLOW_LINKS, strict=True):
        for label, trained, timed, color in lines:
            steps, losses = zip(*runs[trained]["curve"], strict=True)
            step_s = mean(timed_steps_s(runs, link, timed))
            axes.plot(
                [step * step_s / 60 for step in steps], losses, "o-", color=color, label=label
            )
        axes.set(title=str(Link.parse(link)), xlabel="Minutes: steps times the measured step")
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].set(ylabel="Held-out loss")
    panels[-1].legend(frameon=False)
    figure.suptitle(f"{STEPS} steps of DistilGPT2 under FSDP2")
    figure.savefig(path, dpi=130)


def timed_jobs(link: str, repeats: int) -> dict[str, Job]:
    timed = [(spec, (spec, WITH_PLUGIN, link, TIMED_STEPS.stop)) for spec in RATES]
    timed.append(("sockets", ("dense", "socket", link, TIMED_STEPS.stop)))
    timed.append(("unshaped", ("dense", "socket", FAST_LINK, TIMED_STEPS.stop)))
    jobs: dict[str, Job] = {}
    for repeat in range(repeats):
        jobs |= {f"{link} {name} {repeat}": job for name, job in timed}
        timed.reverse()  # A machine that slowly changes its speed then favors no method.
    return jobs


def run(args: argparse.Namespace) -> None:
    cuda.install()
    local_model(MODEL)
    args.output.mkdir(parents=True, exist_ok=True)
    path = args.output / "finetuning.json"
    runs: Runs = json.loads(path.read_text()) if path.exists() else {}
    compressing = f"{WITH_PLUGIN},GRADWIRE_NCCL_COMPRESS=always"
    jobs = {spec: (spec, compressing, FAST_LINK, STEPS) for spec in RATES}
    for link in [] if args.untimed else SLOW_LINKS:
        jobs |= timed_jobs(link, args.repeats)
    for name, job in jobs.items():
        if name not in runs:
            print("running", name, flush=True)
            runs |= {"about": machine.provenance(), name: train(*job)}
            path.write_text(json.dumps(runs) + "\n")
    if not args.untimed:
        draw(runs, args.charted, path.with_suffix(".png"))
        title = "Fine-tuning under FSDP2"
        print(write_report(path.with_suffix(".md"), title, runs["about"], report(runs)))


if __name__ == "__main__":
    run_as_root(make_parser(), run)
