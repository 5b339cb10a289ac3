"""Fine-tune DistilGPT2 under FSDP2 on NCCL, on the plugin, and with lossy gradients beside it.

Whole runs give the losses and the bytes, and short runs on a slow link give the time of a step. It
needs root, takes about an hour, and resumes.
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
SLOW_LINK, FAST_LINK = "300mbit", "100gbit"
#: The timed steps follow the warm-up, so they have the highest rate and the largest deltas.
TIMED_STEPS = slice(5, 10)
HEADING = ["Spec", "Rate", "Test loss", "Kept", "Bytes, of NCCL's", "Step s", "Wait s"]
LEGEND = (
    "*Kept* is the share of the dense run's fall in test loss. *Bytes* cover the whole run, on an "
    "unshaped link with the plugin's compression forced on. A timed run has default "
    f"settings at {Link.parse(SLOW_LINK)}, and gives the median of steps 6 to 10. The runs take "
    "turns. *Step* is their mean, with its standard error. *Wait* is what a step takes beyond "
    "plain NCCL's on an unshaped link.\n"
)
Runs = dict[str, Any]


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


def timed_steps_s(runs: Runs, name: str) -> list[float]:
    """Return the step time of each repeat."""
    repeats = [run for key, run in runs.items() if key.rpartition(" ")[0] == f"timed {name}"]
    return [median(run["seconds"][TIMED_STEPS]) for run in repeats]


def step_s(runs: Runs, name: str) -> float:
    return mean(timed_steps_s(runs, name))


def report(runs: Runs) -> str:
    def times(name: str) -> list[str]:
        steps = timed_steps_s(runs, name)
        error = f" ± {stdev(steps) / math.sqrt(len(steps)):.2f}" if len(steps) > 1 else ""
        return [f"{mean(steps):.2f}{error}", f"{mean(steps) - step_s(runs, 'unshaped'):.2f}"]

    (_, first), *_, (_, dense) = runs["dense"]["curve"]
    rows = [["dense, on NCCL's sockets", "", "", "", "1", *times("sockets")]]
    for spec, rate in RATES.items():
        loss = runs[spec]["curve"][-1][1]
        share = mean(runs[spec]["sent"]) / runs["timed unshaped 0"]["sent"][-1]
        scores = [f"{loss:.3f}", f"{(first - loss) / (first - dense):.1%}", f"{share:.3f}"]
        rows.append([f"`{spec}`", f"{rate:.1e}", *scores, *times(spec)])
    return (
        f"DistilGPT2 trains for {STEPS} steps from a "
        f"loss of {first:.3f}, on 2 hosts. Each row is timed in "
        f"{len(timed_steps_s(runs, 'unshaped'))} runs.\n\n{markdown_table(HEADING, rows)}\n{LEGEND}"
    )


def draw(runs: Runs, specs: list[str], path: Path) -> None:
    axes = (figure := Figure(figsize=(8, 3.6), layout="constrained")).subplots()
    for label, trained, timed, color in [
        ("NCCL's sockets", "dense", "sockets", "#e69f00"),
        ("The plugin", "dense", "dense", "#08519c"),
        *((f"The plugin and {s}", s, s, c) for s, c in zip(specs, COLORS, strict=False)),
    ]:
        steps, losses = zip(*runs[trained]["curve"], strict=True)
        minutes = [step * step_s(runs, timed) / 60 for step in steps]
        axes.plot(minutes, losses, "o-", color=color, label=label)
    title = f"{STEPS} steps of DistilGPT2 under FSDP2 at {Link.parse(SLOW_LINK)}"
    axes.set(title=title, xlabel="Minutes: steps times the measured step", ylabel="Held-out loss")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    figure.savefig(path, dpi=130)


def run(args: argparse.Namespace) -> None:
    cuda.install()
    local_model(MODEL)
    args.output.mkdir(parents=True, exist_ok=True)
    path, plugin = args.output / "finetuning.json", "gradwire,NCCL_NET=gradwire"
    runs: Runs = json.loads(path.read_text()) if path.exists() else {}
    jobs = {s: (s, f"{plugin},GRADWIRE_NCCL_COMPRESS=always", FAST_LINK, STEPS) for s in RATES}
    timed = [(s, (s, plugin, SLOW_LINK, TIMED_STEPS.stop)) for s in RATES]
    timed.append(("sockets", ("dense", "socket", SLOW_LINK, TIMED_STEPS.stop)))
    timed.append(("unshaped", ("dense", "socket", FAST_LINK, TIMED_STEPS.stop)))
    for repeat in range(0 if args.untimed else args.repeats):
        jobs |= {f"timed {name} {repeat}": job for name, job in timed}
        timed.reverse()  # A machine that slowly changes its speed then favors no method.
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
