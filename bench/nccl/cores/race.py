"""Run the same steps with several contenders in turn, so that noise affects them alike."""

import contextlib
import tempfile
import time
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from bench.nccl.cores.cluster import Cluster, Hardware, Step
from bench.nccl.cores.traffic import Buffers, Traffic
from testbed.links import Link, slowed_network
from testbed.nccl.contender import Contender
from testbed.nccl.ranks import ask_all
from testbed.nccl.slow_motion import cores_kept_awake

#: The history sends the first deltas in the third step. NCCL's sockets need only one step.
WARM_UP = 3
#: A run is valid if threads have waited for real cores for at most this share of their time.
MAX_LAG = 0.05
#: The plugin watches the node's load for this long before it uses further threads.
_LOAD_INTERVAL_S = 0.1


class ShortOfCoresError(RuntimeError):
    """The real cores could not keep up with the emulation."""


@dataclass(frozen=True)
class Entry:
    contender: Contender
    hardware: Hardware
    #: This share of the measured CPU time counts in slow motion. See calibration.py.
    charge: float = 1


def race(entries: list[Entry], link: Link, traffic: Traffic, steps: int) -> list[list[Step]]:
    """Return the timed steps of each entry. All entries must have the same number of GPUs."""
    with contextlib.ExitStack() as cleanup:
        folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        clusters = _start(entries, link, folder, cleanup)
        ranks = len(clusters[0].ranks)
        results = traffic.result_sizes(ranks)
        for cluster in clusters:
            for name, size in results.items():
                ask_all(cluster.ranks, f"zeros {name} {size}")
        timed: list[list[Step]] = [[] for _ in entries]
        for index, buffers in enumerate(islice(traffic.steps(ranks), WARM_UP + steps)):
            _load(clusters, buffers, folder / "input")
            for entry, cluster, own in zip(entries, clusters, timed, strict=True):
                if index >= WARM_UP:
                    own.append(cluster.run_step(traffic.commands()))
                elif entry.contender.plugin or index == WARM_UP - 1:
                    cluster.run_step(traffic.commands())
        if len({cluster.checksum(results) for cluster in clusters}) > 1:
            raise RuntimeError(f"{traffic.job}: the contenders' results differ")
    for entry, own in zip(entries, timed, strict=True):
        check_lag(entry.contender.label, own)
    return timed


def lag(steps: list[Step]) -> float:
    return sum(step.lag_s for step in steps) / sum(step.cpu_s for step in steps)


def check_lag(label: str, steps: list[Step]) -> None:
    if lag(steps) > MAX_LAG:
        raise ShortOfCoresError(
            f"{label}: threads waited for real cores for {lag(steps):.0%} of their time, and "
            f"{MAX_LAG:.0%} are allowed; stop other programs or raise --factor"
        )


def _start(
    entries: list[Entry], link: Link, folder: Path, cleanup: contextlib.ExitStack
) -> list[Cluster]:
    factors = {entry.hardware.factor for entry in entries}
    networks = {factor: cleanup.enter_context(slowed_network(link, factor)) for factor in factors}
    clusters = []
    for index, entry in enumerate(entries):
        spaces, own = networks[entry.hardware.factor], folder / str(index)
        clusters.append(Cluster(entry.contender, entry.hardware, spaces, own, cleanup))
        clusters[-1].slow_down(entry.charge)
    time.sleep(_LOAD_INTERVAL_S * max(factors))
    if max(factors) > 1:
        cleanup.enter_context(cores_kept_awake())
    return clusters


def _load(clusters: list[Cluster], buffers: list[Buffers], path: Path) -> None:
    for rank, own in enumerate(buffers):
        for name, values in own.items():
            values.tofile(path)
            ask_all([cluster.ranks[rank] for cluster in clusters], f'load {name} "{path}"')
            path.unlink()
