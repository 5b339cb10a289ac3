"""Count the bytes of a sharded fine-tuning with the plugin, and with lossy gradients beside it.

It runs FSDP2 on the CUDA build of PyTorch, with a stand-in for the GPU. Needs root and iproute2.
"""

import argparse
from dataclasses import replace
from pathlib import Path
from statistics import median

from bench.common import machine
from bench.common.reports import write_report
from bench.common.tables import markdown_table, table
from bench.nccl.command import DEFAULT, positive, run_as_root
from bench.nccl.spread import SPREAD_LEGEND, with_spread
from bench.nccl.training import BYTES_LEGEND, FAST_LINK, Case, Measured, compare
from testbed.links import Link
from testbed.nccl.contender import Contender
from testbed.nccl.ranks import PLUGIN
from testbed.training import local_model

JOB, LAST_STEPS, COMPARED_STEPS = "full_bf16", 3, 3
SPECS = ["", "qsgd", "powersgd", "topk", "dgc(warmup=0,defaults=tuned)"]
HEADING = ["Beside the plugin", "MB sent", "Of NCCL's", "Extra MB"]
LEGEND = (
    f"{BYTES_LEGEND} The last {LAST_STEPS} steps count. *Extra MB* is a host's resident memory "
    f"beyond plain NCCL's, with the history. {SPREAD_LEGEND} With each spec, the first "
    f"{COMPARED_STEPS} losses were bit-identical on NCCL's sockets."
)


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--specs", nargs="+", default=SPECS, help=f"the empty one always runs first {DEFAULT}")
    add("--model", default="distilbert/distilgpt2", help=f"or a folder, or small {DEFAULT}")
    add("--per-host", type=int, choices=range(1, 9), default=1, help=f"ranks per host {DEFAULT}")
    add("--steps", type=positive, default=100, help=f"early ones flatter sparse methods {DEFAULT}")
    add("--link", default="1gbit", help=DEFAULT)
    add("--output", type=Path, help="also write the table to this Markdown file")
    return parser


def measure(spec: str, args: argparse.Namespace) -> list[Measured]:
    """Return a short run on NCCL's sockets, and the whole run on the plugin."""
    link, options = Link.parse(args.link), [f"--model={local_model(args.model)}", f"--spec={spec}"]
    case = Case([JOB], link, args.steps, args.steps - LAST_STEPS, 2, args.per_host, options=options)
    short = replace(case, link=FAST_LINK, steps=COMPARED_STEPS, warm_up=1)
    contenders = [Contender.parse(name, PLUGIN) for name in ("socket", "gradwire")]
    return compare(case, contenders, baseline_case=short)[JOB]


def run(args: argparse.Namespace) -> None:
    if args.steps <= LAST_STEPS:
        raise ValueError(f"--steps: expected more than the {LAST_STEPS} that count")
    about, rows, plain = machine.provenance(), [], None
    for spec in dict.fromkeys(["", *args.specs]):
        on_sockets, own = measure(spec, args)
        plain = plain or on_sockets
        sent, extra = median(own.sent_bytes) / 1e6, own.extra_bytes(plain) / 1e6
        share = with_spread(own.byte_shares(plain), "{:.3f}")
        rows.append([spec or "nothing", f"{sent:.2f}", share, f"{extra:.0f}"])
        print(table(HEADING, rows[-1:]), flush=True)
    if args.output:
        write_report(
            args.output,
            "Lossy gradients beside the plugin",
            about,
            f"`{Path(args.model).name}` trains for {args.steps} steps in bf16 on "
            f"2 x {args.per_host} ranks at {Link.parse(args.link)}.",
            markdown_table(HEADING, rows),
            LEGEND,
        )


if __name__ == "__main__":
    run_as_root(make_parser(), run)
