"""Replay a recording between two emulated hosts that have one core each."""

import contextlib
import socket
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from bench.nccl.replay.programs import DRIVER
from testbed.links import INTERFACE, Link, network, on_one_core_each
from testbed.nccl import ranks
from testbed.nccl.contender import Contender
from testbed.training.results import WARM_UP

TIMEOUT_SECONDS = 900


@dataclass(frozen=True)
class Run:
    """The figures are per step and host, after the warm-up."""

    seconds: float
    cpu_seconds_per_gb: float
    wire_bytes: float
    log: str


@contextlib.contextmanager
def two_hosts(link: Link | None) -> Iterator[list[list[str]]]:
    """Yield the prefix of each host's commands. Without a link, nothing limits the bandwidth."""
    with network(link or Link(1000, 0), 2) as spaces:
        for space in [] if link else spaces:
            subprocess.check_call(["tc", "-n", space, "qdisc", "del", "dev", INTERFACE, "root"])
        yield on_one_core_each(spaces)


def replay(
    recording: Path, contender: Contender, prefixes: Sequence[Sequence[str]], check: bool = False
) -> Run:
    """Replay each step once, in new processes. With `check`, compare every byte that arrives."""
    library = contender.plugin or ranks.library(ranks.RELEASE)
    variables = {"NCCL_SOCKET_IFNAME": INTERFACE, "NCCL_DEBUG": "WARN"} | contender.variables
    with contextlib.ExitStack() as cleanup:
        drivers = []
        for host, end in enumerate(socket.socketpair()):
            files = [f"{host}.plan", f"{host}.data", *([f"{1 - host}.data"] if check else [])]
            with end:
                driver = subprocess.Popen(
                    [*prefixes[host], DRIVER, library, INTERFACE, *(recording / f for f in files)],
                    stdin=end.fileno(),
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    text=True,
                    env=ranks.environment(host, variables),
                )
            drivers.append(cleanup.enter_context(driver))
            cleanup.callback(driver.kill)
        try:
            logs = [driver.communicate(timeout=TIMEOUT_SECONDS)[0] for driver in drivers]
        except subprocess.TimeoutExpired:
            raise RuntimeError(f"{contender.label}: no end after {TIMEOUT_SECONDS} s") from None
    if any(codes := [driver.returncode for driver in drivers]):
        raise RuntimeError(f"{contender.label}: the drivers exited with {codes}:\n{''.join(logs)}")
    steps = [
        [line.split()[1:] for line in log.splitlines() if line.startswith("step ")][WARM_UP:]
        for log in logs
    ]
    seconds, cpu, sent, wire = np.array(steps, float).T  # Each has a row per step.
    return Run(
        seconds=float(np.median(seconds.max(axis=1))),
        cpu_seconds_per_gb=float(np.median(1e9 * cpu.sum(axis=1) / sent.sum(axis=1))),
        wire_bytes=float(wire.mean()),
        log=logs[0],
    )
