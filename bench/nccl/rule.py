"""Compare the plugin's choice of what to compress with compressing everything and nothing.

Each contender keeps its connections while the link's bandwidth changes. Needs root and iproute2.
"""

import argparse
import contextlib
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, median

from bench.common import machine
from bench.common.tables import markdown_table, table
from bench.nccl import inputs, ranks
from bench.nccl.measure import Contender
from bench.nccl.run import add_contenders, positive, run_as_root
from bench.training.links import INTERFACE, Link, adjustable_network, on_one_core_each


@dataclass(frozen=True)
class Scenario:
    channels: int = 2
    sockets: int = 1
    collective_bytes: int = inputs.BUCKET_BYTES
    routed: bool = False
    congestion: str = "cubic"

    @property
    def variables(self) -> dict[str, str]:
        variables = {"NCCL_SOCKET_IFNAME": INTERFACE, "NCCL_MIN_NCHANNELS": str(self.channels)}
        if self.sockets > 1:
            variables |= {"NCCL_SOCKET_NTHREADS": "1", "NCCL_NSOCKS_PERTHREAD": str(self.sockets)}
        return variables


SCENARIOS = {
    "default": Scenario(),
    "4-sockets": Scenario(sockets=4),
    "16-sockets": Scenario(sockets=16),
    "8-channels": Scenario(channels=8),
    "small": Scenario(collective_bytes=512 << 10),
    "router": Scenario(routed=True),
    "router-16-sockets": Scenario(sockets=16, routed=True),
    "router-8-channels": Scenario(channels=8, routed=True),
    "router-small": Scenario(collective_bytes=512 << 10, routed=True),
    "router-bbr": Scenario(routed=True, congestion="bbr"),
}
LINKS = ["1gbit", "100gbit", "2.5gbit", "10gbit"]
FIXED = ["gradwire,GRADWIRE_NCCL_COMPRESS=always", "gradwire,GRADWIRE_NCCL_COMPRESS=never"]
HEADING = ["Scenario", "Link", "Transport", "Compressed", "Over always", "Over never", "Over NCCL"]
LEGEND = (
    "The link changes from row to row, and one step after each change is left out. *Compressed* is "
    "the share of the bytes saved by `always` that the transport saves too. The other columns are "
    "speed-ups: the median over rounds in which each transport does one step. The default scenario "
    "has 2 channels of one socket, collectives of 25 MiB, Cubic, and its bottleneck at the "
    "sender's interface. Small collectives have 512 KiB.\n"
)


@dataclass(frozen=True)
class Step:
    seconds: float
    wire_bytes: int


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__)
    add_contenders(parser)
    add, default = parser.add_argument, "(default: %(default)s)"
    add("--scenarios", nargs="+", choices=SCENARIOS, default=list(SCENARIOS), help="(default: all)")
    add("--link", nargs="+", default=LINKS, help=f"the bandwidths, in turn {default}")
    add("--elements", type=positive, default=24_000_000, help=f"per step {default}")
    add("--rounds", type=positive, default=3, help=f"five times as many from 10gbit on {default}")
    add("--output", type=Path, help="also write the table to this Markdown file")
    return parser


@contextlib.contextmanager
def start_job(
    scenario: Scenario, contender: Contender, spaces: Sequence[str], files: Sequence[Path]
) -> Iterator[list[ranks.Rank]]:
    """Start a rank on each host, with one core each."""
    variables = scenario.variables | contender.variables
    with contextlib.ExitStack() as cleanup:
        folder, job = Path(cleanup.enter_context(tempfile.TemporaryDirectory())), []
        for host, prefix in enumerate(on_one_core_each(spaces)):
            rank = cleanup.enter_context(ranks.Rank(host, folder / str(host), variables, prefix))
            rank.ask(f'load input "{files[host]}"')
            job.append(rank)
        ranks.join(job, "world")
        contender.check_was_used(job[0].log())
        yield job


def run_step(scenario: Scenario, job: Sequence[ranks.Rank]) -> Step:
    before = sum(rank.sent_bytes(INTERFACE) for rank in job)
    answer = ranks.ask_all(job, f"time world input sum bf16 {scenario.collective_bytes} 1")[0]
    return Step(float(answer.split()[0]), sum(rank.sent_bytes(INTERFACE) for rank in job) - before)


def measure(
    scenario: Scenario,
    contenders: Sequence[Contender],
    links: Sequence[Link],
    files: Sequence[Path],
    rounds: int,
) -> Iterator[list[list[Step]]]:
    """For each link, yield each contender's steps."""
    with contextlib.ExitStack() as cleanup:
        network = adjustable_network(scenario.routed, scenario.congestion)
        spaces, set_bandwidth = cleanup.enter_context(network)
        jobs = [cleanup.enter_context(start_job(scenario, c, spaces, files)) for c in contenders]
        for link in links:
            set_bandwidth(link)
            steps: list[list[Step]] = [[] for _ in jobs]
            for _ in range(1 + rounds * (5 if link.megabits >= 10_000 else 1)):
                for job, own in zip(jobs, steps, strict=True):
                    own.append(run_step(scenario, job))
            yield [own[1:] for own in steps]


def cells(own: list[Step], always: list[Step], never: list[Step], nccl: list[Step]) -> list[str]:
    sent, least, most = (mean(step.wire_bytes for step in steps) for steps in (own, always, never))
    speed_ups = [
        median(b.seconds / a.seconds for a, b in zip(own, other, strict=True))
        for other in (always, never, nccl)
    ]
    return [f"{(most - sent) / (most - least):.0%}", *(f"{ratio:.2f}" for ratio in speed_ups)]


def run(args: argparse.Namespace) -> None:
    links = [Link.parse(text) for text in args.link]
    if any(link.round_trip_ms or link.loss_percent for link in links):
        raise ValueError("--link: only the bandwidth can change; use bench.nccl.run for latency")
    names = [*args.contenders, *FIXED, args.baseline or "socket"]
    contenders = [Contender.parse(name, args.plugin.absolute()) for name in names]
    if args.output:
        args.output.parent.mkdir(parents=True, exist_ok=True)
    ranks.install(ranks.RELEASE)
    files = inputs.prepare("bf16", 2, args.elements, None)
    rows: list[list[str]] = []
    for name in args.scenarios:
        first = len(rows)
        results = measure(SCENARIOS[name], contenders, links, files, args.rounds)
        for link, (*others, always, never, nccl) in zip(links, results, strict=True):
            for contender, own in zip(contenders, others, strict=False):
                rows.append([name, str(link), contender.label, *cells(own, always, never, nccl)])
        print(table(HEADING, rows[first:]), end="\n\n", flush=True)
    if args.output:
        args.output.write_text(
            f"# The coding rule on NCCL {ranks.RELEASE}\n\n"
            f"{machine.markdown(machine.provenance())}\nA step sums about {args.elements:,} of "
            f"{inputs.MODEL}'s gradients in bf16 between two hosts. Each host has one core, which "
            f"the stand-in for the GPU shares.\n\n{markdown_table(HEADING, rows)}\n{LEGEND}"
        )


if __name__ == "__main__":
    run_as_root(make_parser(), run)
