"""Measure NCCL's all-reduce between emulated hosts, with its socket transport and with the plugin.

NVIDIA's own NCCL runs without a GPU, and the CPU does the additions. Needs root and iproute2.
Without --link, --dtype or --hosts, this runs the whole suite and writes nccl.md.
"""

import argparse
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from bench.common import machine
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table, table
from bench.nccl import inputs
from bench.nccl.collectives.cluster import Hardware, Step
from bench.nccl.collectives.race import Case, Entry, Network, race, speed_ups
from bench.nccl.collectives.traffic import AllReduces
from bench.nccl.command import DEFAULT, add_contenders, contenders_of, positive, run_as_root
from bench.nccl.spread import SPREAD_LEGEND, with_spread
from testbed.links import Link
from testbed.nccl.ranks import RELEASE

SIXTEEN_SOCKETS = "socket,NCCL_SOCKET_NTHREADS=2,NCCL_NSOCKS_PERTHREAD=8"
BOTTLENECKS = {
    "router": "a router whose queue holds one bandwidth-delay product and drops the rest",
    "host": "the sender's own interface",
}
HEADING = ["Hosts, link", "Data", "Transport", "Step ms", "Speed-up", "MB sent", "Link use"]
HEADING += ["CPU ms", "Peak MB"]
LEGEND = (
    "*Speed-up* is over the first transport of the same case, step by step. *MB sent* (per step), "
    "*Link use* and *Peak MB* (resident memory) are those of host 0. *CPU ms* is a host's per "
    "step. It leaves out the stand-in for the GPU, and includes NCCL's proxy thread, which polls "
    f"without pause. {SPREAD_LEGEND} All sums were bit-identical."
)


@dataclass(frozen=True)
class Row:
    link: str
    data: str
    steps: int
    hosts: int = 2
    baseline: str = "socket"
    #: Where the cores are the limit, runs differ by a fifth, and the median needs more of them.
    repeat_factor: int = 1
    pin: bool = False


#: Slow links get fewer steps, which vary less there.
SUITE = [
    *(Row("1gbit", data, 3) for data in ("bf16", "autocast", "accumulated", "sums", "random")),
    *(Row("2.5gbit", data, 5) for data in ("bf16", "autocast", "sums")),
    *(Row("10gbit", data, 5, repeat_factor=3) for data in ("bf16", "autocast", "random")),
    Row("10gbit", "small", 5, repeat_factor=3, pin=True),
    *(Row("300mbit", data, 1, hosts=4) for data in ("bf16", "autocast")),
    Row("300mbit+40ms", "bf16", 2),
    Row("300mbit+40ms+0.05%", "bf16", 2, baseline=SIXTEEN_SOCKETS),
]


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add_contenders(parser)
    add("--gradients", type=Path, help=f"a safetensors file (default: from {inputs.MODEL})")
    add("--elements", type=positive, default=inputs.ELEMENTS, help=DEFAULT)
    add("--steps", type=positive, help="timed steps per run (default: 1 to 5, by case)")
    add("--warm-up", type=positive, default=1, help=f"untimed steps before them {DEFAULT}")
    add("--repeats", type=positive, default=3, help=f"runs per contender {DEFAULT}")
    add("--congestion", default="cubic", help=f"TCP's congestion control {DEFAULT}")
    add(
        "--bottleneck",
        choices=BOTTLENECKS,
        default="router",
        help=f"what limits the bandwidth of a link with latency or loss {DEFAULT}",
    )
    add("--pin", action="store_true", help="confine each host to one core")
    add("--output", type=Path, default=OUTPUT / "nccl", help="a folder")
    add = parser.add_argument_group("measure other cases, and only print them").add_argument
    add("--link", nargs="+", help="bandwidth, round-trip time, loss: 2.5gbit, 300mbit+40ms+0.05%%")
    add("--dtype", nargs="+", choices=inputs.DATA, help="(default: bf16)")
    add("--hosts", type=positive, help="(default: 2)")
    return parser


def selected_rows(args: argparse.Namespace) -> list[Row]:
    if args.hosts == 1:
        raise ValueError("--hosts: an all-reduce needs at least 2")
    if not (args.link or args.dtype or args.hosts):
        return SUITE
    links, kinds = args.link or ["1gbit"], args.dtype or ["bf16"]
    for link in links:
        Link.parse(link)  # A misspelled link should not end the run after the first cases.
    return [Row(link, data, 5, args.hosts or 2) for link in links for data in kinds]


def cells(own: list[Step], baseline: list[Step], link: Link) -> list[str]:
    seconds, sent = median(s.seconds for s in own), median(s.sent_bytes for s in own)
    return [
        f"{1e3 * seconds:.1f}",
        with_spread(speed_ups(own, baseline)),
        f"{sent / 1e6:.2f}",
        f"{8e-6 * sent / seconds / link.megabits:.2f}",
        f"{1e3 * median(step.cpu_s for step in own):.0f}",
        f"{max(step.peak_bytes for step in own) / 1e6:.0f}",
    ]


def measure(row: Row, args: argparse.Namespace) -> list[list[str]]:
    link, data = Link.parse(row.link), inputs.DATA[row.data]
    hardware = Hardware(1 if args.pin or row.pin else None)
    entries = [Entry(each, hardware) for each in contenders_of(args, row.baseline)]
    files = inputs.prepare(row.data, row.hosts, args.elements, args.gradients)
    traffic = AllReduces(files, data.nccl_type, data.bucket_bytes)
    case = Case(link, traffic, args.steps or row.steps, args.warm_up, back_to_back=True)
    routed = args.bottleneck == "router" and bool(link.round_trip_ms or link.loss_percent)
    steps: list[list[Step]] = [[] for _ in entries]
    for _ in range(args.repeats * row.repeat_factor):
        (runs,) = race(entries, [case], Network(row.hosts, args.congestion, routed), args.verbose)
        steps = [earlier + own for earlier, own in zip(steps, runs, strict=True)]
    return [
        [f"{row.hosts}, {link}", data.label, entry.contender.label, *cells(own, steps[0], link)]
        for entry, own in zip(entries, steps, strict=True)
    ]


def method(args: argparse.Namespace) -> str:
    source = (
        f"`{args.gradients.name}`"
        if args.gradients
        else f"the pretrained model {inputs.MODEL}, with another batch on each rank"
    )
    return (
        f"A step sums about {args.elements:,} elements of gradients from {source}, in buckets of "
        f"{inputs.BUCKET_BYTES >> 20} MiB. Each step shifts them, so that no message recurs. "
        f"Each transport has {args.repeats} runs in new processes, or three times as many at "
        "10 Gbit/s, and the transports take turns. For the 64-byte case each host has a core to "
        f"itself. TCP has Debian's default buffers and uses {args.congestion}. On links with "
        f"latency, the bottleneck is {BOTTLENECKS[args.bottleneck]}. No GPU takes part: "
        "the additions run on the same cores as the transports."
    )


def run(args: argparse.Namespace) -> None:
    selected, about, rows = selected_rows(args), machine.provenance(), []
    for row in selected:
        rows += (own := measure(row, args))
        print(table(HEADING, own), end="\n\n", flush=True)
    if selected is SUITE:
        parts = method(args), markdown_table(HEADING, rows), LEGEND
        write_report(args.output / "nccl.md", f"All-reduce on NCCL {RELEASE}", about, *parts)


if __name__ == "__main__":
    run_as_root(make_parser(), run)
