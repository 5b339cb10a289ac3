"""The ranks of one contender on two nodes, whose cores are real or emulated."""

import contextlib
import os
import time
import zlib
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from testbed.links import INTERFACE, on_host
from testbed.nccl.contender import Contender
from testbed.nccl.ranks import Rank, ask_all, join
from testbed.nccl.slow_motion import Node


@dataclass(frozen=True)
class Hardware:
    """Describes each of the two nodes."""

    cores: int
    gpus: int = 1
    #: Time passes more slowly by this factor. With 1, the cores are real.
    factor: int = 1
    #: Unless this is 0, each TCP connection is limited to it, as in a cloud. It needs emulation.
    flow_gigabits: float = 0


@dataclass(frozen=True)
class Step:
    seconds: float
    #: The first node has put this many bytes on the link.
    sent_bytes: int
    #: A node's threads, except the stand-ins for GPUs, have used this CPU time.
    cpu_s: float
    #: They have waited this long for real cores. It is 0 in real time.
    lag_s: float


class Cluster:
    def __init__(
        self,
        contender: Contender,
        hardware: Hardware,
        spaces: list[str],
        folder: Path,
        cleanup: contextlib.ExitStack,
    ) -> None:
        folder.mkdir()
        self._folder, self._hardware = folder, hardware
        self._nodes: list[Node] = []
        self.ranks: list[Rank] = []
        for host, space in enumerate(spaces):
            prefix = [*on_host(space, host), *self._add_node(host)]
            variables = contender.variables | {
                "NCCL_SOCKET_IFNAME": INTERFACE,
                "NCCL_HOSTID": f"{folder.name}-{space}",
                "LOCAL_WORLD_SIZE": str(hardware.gpus),
            }
            for gpu in range(hardware.gpus):
                index = len(self.ranks)
                rank = Rank(index, folder / f"{index}.log", variables, prefix, rings_only=False)
                self.ranks.append(cleanup.enter_context(rank))
                rank.ask(f"gpu {gpu}")
        join(self.ranks, "world")
        ask_all(self.ranks, "zeros barrier 64")
        self._synchronize()
        contender.check_was_used(self.log())

    def slow_down(self, charge: float) -> None:
        for node in self._nodes:
            node.slow_down(charge)

    def run_step(self, commands: list[str]) -> Step:
        self._synchronize()
        before = self._totals()
        self._run(commands)
        after = self._totals()
        return Step(
            after.seconds - before.seconds,
            after.sent_bytes - before.sent_bytes,
            after.cpu_s - before.cpu_s,
            after.lag_s - before.lag_s,
        )

    def checksum(self, buffers: Iterable[str]) -> int:
        """Return a checksum of these buffers on a rank of each node."""
        value, path = 0, self._folder / "result"
        for name in buffers:
            for rank in (self.ranks[0], self.ranks[-1]):
                rank.ask(f'save {name} "{path}"')
                value = zlib.crc32(path.read_bytes(), value)
                path.unlink()
        return value

    def log(self) -> str:
        return "".join(rank.log() for rank in self.ranks)

    def _add_node(self, host: int) -> list[str]:
        """Return the prefix that runs a command on the node's cores."""
        hardware = self._hardware
        if hardware.factor == 1:
            cores = sorted(os.sched_getaffinity(0))
            own = cores[host * len(cores) // 2 :][: hardware.cores]
            return ["taskset", "-c", ",".join(map(str, own))]
        # Each rank's training script keeps a core busy, except on the calibration's single core.
        scripts = min(hardware.gpus, hardware.cores - 1)
        path = self._folder / f"node{host}"
        node = Node(path, hardware.cores, hardware.factor, scripts, hardware.flow_gigabits)
        self._nodes.append(node)
        return ["env", *(f"{name}={value}" for name, value in node.variables.items())]

    def _synchronize(self) -> None:
        self._run(["all_reduce world barrier f32"])

    def _run(self, commands: list[str]) -> None:
        for rank in self.ranks:
            rank.tell("\n".join([*commands, "run"]))
        for rank in self.ranks:
            for _ in range(len(commands) + 1):
                rank.answer()

    def _totals(self) -> Step:
        seconds = time.monotonic() / self._hardware.factor
        if self._nodes:
            cpu_s = sum(node.busy_s for node in self._nodes)
        else:
            cpu_s = sum(_host_cpu_s(rank.process.pid) for rank in self.ranks)
        lag_s = sum(node.lag_s for node in self._nodes)
        return Step(seconds, self.ranks[0].sent_bytes(INTERFACE), cpu_s / 2, lag_s / 2)


def _host_cpu_s(process: int) -> float:
    """Return the CPU time of all threads but the main one, which plays the GPU."""
    tasks = [task for task in Path(f"/proc/{process}/task").iterdir() if task.name != str(process)]
    return 1e-9 * sum(int((task / "schedstat").read_text().split()[0]) for task in tasks)
