"""Time the all-reduce of one case for several contenders, which take turns."""

import contextlib
import hashlib
import os
import statistics
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.nccl.inputs import DATA
from testbed.links import INTERFACE, Link, network, on_host
from testbed.nccl.contender import Contender
from testbed.nccl.ranks import Rank, ask_all, join


@dataclass(frozen=True)
class Case:
    link: Link
    hosts: int
    data: str
    steps: int
    baseline: str = "socket"
    #: Where the cores are the limit, runs differ by a fifth, and the median needs more of them.
    repeat_factor: int = 1
    pin: bool = False


@dataclass(frozen=True)
class Run:
    """One set of processes. Times and bytes are per step, on host 0."""

    seconds: float
    cpu_seconds: float
    wire_bytes: float
    peak_memory_bytes: int
    sum_digests: frozenset[bytes]
    messages: list[str]


@dataclass(frozen=True)
class Method:
    repeats: int
    warm_up: int
    congestion: str
    remote_bottleneck: bool
    pin: bool


def measure(
    case: Case, inputs: Sequence[Path], contenders: Sequence[Contender], method: Method
) -> list[list[Run]]:
    """Return each contender's runs."""
    runs: list[list[Run]] = [[] for _ in contenders]
    with network(
        case.link, case.hosts, None, method.congestion, method.remote_bottleneck
    ) as spaces:
        prefixes = [on_host(space, host) for host, space in enumerate(spaces)]
        if method.pin or case.pin:
            cores = sorted(os.sched_getaffinity(0))
            for host, prefix in enumerate(prefixes):
                prefix += ["taskset", "-c", str(cores[host % len(cores)])]
        order = list(zip(contenders, runs, strict=True))
        for _ in range(method.repeats * case.repeat_factor):
            for contender, own in order:
                own.append(_run(case, inputs, contender, prefixes, method.warm_up))
            order.reverse()
    return runs


def _run(
    case: Case,
    inputs: Sequence[Path],
    contender: Contender,
    prefixes: list[list[str]],
    warm_up: int,
) -> Run:
    data, variables = DATA[case.data], {"NCCL_SOCKET_IFNAME": INTERFACE} | contender.variables
    with contextlib.ExitStack() as cleanup:
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        ranks = [
            cleanup.enter_context(Rank(host, folder / f"log{host}", variables, prefix))
            for host, prefix in enumerate(prefixes)
        ]
        for rank, path in zip(ranks, inputs, strict=True):
            rank.ask(f'load input "{path}"')
        join(ranks, "world")
        command = f"time world input sum {data.nccl_type} {data.bucket_bytes}"
        ask_all(ranks, f"{command} {warm_up}")
        before = ranks[0].sent_bytes(INTERFACE)
        times = [float(word) for word in ask_all(ranks, f"{command} {case.steps}")[0].split()]
        sent, peak = ranks[0].sent_bytes(INTERFACE) - before, _peak_memory_bytes(ranks[0])

        ask_all(ranks, "destroy world")
        digests = set()
        for rank in ranks:
            rank.ask(f'save sum "{folder}/sum"')
            digests.add(hashlib.sha256((folder / "sum").read_bytes()).digest())
            rank.finish()
            contender.check_was_used(rank.log())
        return Run(
            seconds=statistics.median(times[0::2]),
            cpu_seconds=statistics.median(times[1::2]),
            wire_bytes=sent / case.steps,
            peak_memory_bytes=peak,
            sum_digests=frozenset(digests),
            messages=[line for line in ranks[0].log().splitlines() if line.startswith("gradwire:")],
        )


def _peak_memory_bytes(rank: Rank) -> int:
    status = Path(f"/proc/{rank.process.pid}/status").read_text()
    return 1024 * int(status.partition("VmHWM:")[2].split()[0])
