"""Fine-tune DistilGPT2 under FSDP2 on NCCL, on the plugin, and with lossy gradients beside it.

Whole runs on one link give the losses and the bytes, and short runs time a step on a slower one. It
needs root, takes about an hour, and resumes.
"""

import argparse
import json
from dataclasses import replace
from pathlib import Path
from statistics import mean, median
from typing import Any

from matplotlib.figure import Figure

from bench.common import machine, records
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table
from bench.methods.distilgpt2 import MODEL
from bench.methods.rates import FIRST_RATES, STEPS
from bench.nccl.command import DEFAULT, positive, run_as_root
from bench.nccl.spread import SPREAD_LEGEND, with_spread
from bench.nccl.training import BYTES_LEGEND, FAST_LINK, Case, compare
from testbed.links import Link
from testbed.nccl.contender import Contender
from testbed.nccl.ranks import PLUGIN
from testbed.training import local_model

RATES = FIRST_RATES | {"topk": 8e-4}
CHARTED = [spec for spec in RATES if spec != "dense"]
COLORS = ["#009e73", "#cc79a7", "#d55e00", "#56b4e9", "#000000"]
#: The whole runs use the first link, where the CPU limits all lossy methods. The second one tells
#: them apart.
LINKS = ["300mbit", "50mbit"]
#: The timed steps follow the warm-up, so they have the highest rate and the largest deltas.
WARM_UP, SHORT_STEPS = 5, 10
#: NCCL's sockets send the same bytes in every step, so their runs stop early.
SOCKET_STEPS = 4
HEADING = ["Spec", "Rate", "Test loss", "Kept", "Bytes, of NCCL's"]
HEADING += [f"Step at {Link.parse(link)}, s" for link in LINKS]
LEGEND = (
    f"*Kept* is the share of the dense run's fall in test loss. {BYTES_LEGEND} They and the first "
    f"link's times cover the steps after the first {WARM_UP}. On the second link, a run stops "
    f"after {SHORT_STEPS} steps, so its times are of those with the highest learning rate. The "
    "plugin has its default settings. The C library reuses freed memory, as a GPU's allocator "
    f"would. {SPREAD_LEGEND} With each spec, the first {SOCKET_STEPS} losses were bit-identical on "
    "NCCL's sockets."
)
#: This maps "about" to the provenance, and "LINK SPEC" to what `measure` returns.
Runs = dict[str, Any]


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--output", type=Path, default=OUTPUT / "nccl", help="resumes the runs in this folder")
    add("--steps", type=positive, default=STEPS, help=f"of a whole run {DEFAULT}")
    add("--repeats", type=positive, default=1, help=f"of each short run {DEFAULT}")
    add("--charted", choices=RATES, nargs="+", default=CHARTED, help=DEFAULT)
    return parser


def measure(spec: str, link: str, args: argparse.Namespace) -> dict[str, Any]:
    steps, repeats = (args.steps, 1) if link == LINKS[0] else (SHORT_STEPS, args.repeats)
    script = str(Path(__file__).with_name("rank.py"))
    options = [f"--rate={RATES[spec]}", f"--schedule={args.steps}"]
    case = Case([spec], Link.parse(link), steps, WARM_UP, script=script, options=options)
    # Only the dense job is timed on NCCL's sockets.
    short = replace(case, link=case.link if spec == "dense" else FAST_LINK)
    short = replace(short, steps=SOCKET_STEPS, warm_up=1)
    contenders = [Contender.parse(name, PLUGIN) for name in ("socket", "gradwire")]
    plain, coded = compare(case, contenders, repeats, short)[spec]
    return {
        "curve": coded.runs[0][0].held_out_losses,
        "seconds": coded.seconds,
        "sent": mean(coded.sent_bytes),
        "socket_seconds": plain.seconds,
        "socket_sent": mean(plain.sent_bytes),
    }


def report(runs: Runs) -> str:
    def times(spec: str, key: str) -> list[str]:
        return [with_spread(runs[f"{link} {spec}"][key], "{:.1f}") for link in LINKS]

    dense = runs[f"{LINKS[0]} dense"]
    (_, first), *_, (steps, last) = dense["curve"]
    rows = [["dense, on NCCL's sockets", "", "", "", "1", *times("dense", "socket_seconds")]]
    for spec, rate in RATES.items():
        own = runs[f"{LINKS[0]} {spec}"]
        loss, share = own["curve"][-1][1], own["sent"] / dense["socket_sent"]
        scores = [f"{loss:.3f}", f"{(first - loss) / (first - last):.1%}", f"{share:.3f}"]
        rows.append([f"`{spec}`", f"{rate:.1e}", *scores, *times(spec, "seconds")])
    return (
        f"DistilGPT2 trains for {steps} steps from a loss of {first:.3f}, on 2 x 1 ranks.\n\n"
        f"{markdown_table(HEADING, rows)}\n{LEGEND}"
    )


def draw(runs: Runs, specs: list[str], path: Path) -> None:
    figure = Figure(figsize=(10, 3.8), layout="constrained")
    lines = [
        ("NCCL's sockets", "dense", "socket_seconds", "#e69f00"),
        ("The plugin", "dense", "seconds", "#08519c"),
        *((f"The plugin and {s}", s, "seconds", c) for s, c in zip(specs, COLORS, strict=False)),
    ]
    panels = figure.subplots(1, len(LINKS), sharey=True)
    for axes, link in zip(panels, LINKS, strict=True):
        for label, spec, key, color in lines:
            steps, losses = zip(*runs[f"{LINKS[0]} {spec}"]["curve"], strict=True)
            minutes = [step * median(runs[f"{link} {spec}"][key]) / 60 for step in steps]
            axes.plot(minutes, losses, "o-", color=color, label=label)
        axes.set(title=str(Link.parse(link)), xlabel="Minutes: steps times the measured step")
        axes.spines[["top", "right"]].set_visible(False)
    panels[0].set(ylabel="Held-out loss")
    panels[-1].legend(frameon=False)
    figure.suptitle(f"{steps[-1]} steps of DistilGPT2 under FSDP2")
    figure.savefig(path, dpi=130)


def resumed_runs(path: Path) -> Runs:
    """Runs of another command, revision or machine would not be comparable, and are dropped."""
    about, runs = machine.provenance(), json.loads(path.read_text()) if path.exists() else {}
    keys = ("command", "revision", "machine")
    is_same = all(runs.get("about", {}).get(key) == about[key] for key in keys)
    return runs if is_same else {"about": about}


def run(args: argparse.Namespace) -> None:
    if args.steps <= SHORT_STEPS:
        raise ValueError(f"--steps: expected more than the {SHORT_STEPS} of a short run")
    local_model(MODEL)
    args.output.mkdir(parents=True, exist_ok=True)
    runs = resumed_runs(path := args.output / "finetuning.json")
    for link in LINKS:
        for spec in RATES:
            if (name := f"{link} {spec}") not in runs:
                print("running", name, flush=True)
                runs[name] = measure(spec, link, args)
                records.write(path, runs)
    draw(runs, args.charted, path.with_suffix(".png"))
    title = "Fine-tuning under FSDP2"
    print(write_report(path.with_suffix(".md"), title, runs["about"], report(runs)))


if __name__ == "__main__":
    run_as_root(make_parser(), run)
