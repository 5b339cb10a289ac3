"""All-reduces between two hosts in the set-ups that the coding rule must handle."""

import contextlib
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from testbed.links import INTERFACE, on_one_core_each
from testbed.nccl import ranks
from testbed.nccl.contender import Contender


@dataclass(frozen=True)
class Scenario:
    channels: int = 2
    sockets: int = 1
    collective_bytes: int = 25 * 2**20  # This is DDP's default.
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


def run_step(scenario: Scenario, job: Sequence[ranks.Rank]) -> int:
    """Return the bytes that both hosts have sent."""
    before = sum(rank.sent_bytes(INTERFACE) for rank in job)
    ranks.ask_all(job, f"time world input sum bf16 {scenario.collective_bytes} 1")
    return sum(rank.sent_bytes(INTERFACE) for rank in job) - before
