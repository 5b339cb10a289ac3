"""The history under memory pressure and at scale, through the real plugin on loopback.

`allocation` (needs root) fills the history in a cgroup, and then lets the job take 84% of the limit
at several speeds. `weights` sends a large model repeatedly. Every message is compared on arrival.
"""

import argparse
import signal
from pathlib import Path

from bench.common.tables import markdown_table
from testbed.cgroups import memory_limit
from testbed.nccl.ranks import PLUGIN
from testbed.nccl.weights_rank import WeightsRank

ALLOCATED_SHARE, WEIGHTS_SHARE = 0.84, 0.23
#: Loopback is so fast that the default setting would leave much of the history unused.
ALWAYS = {"GRADWIRE_NCCL_COMPRESS": "always"}


def allocation(library: Path, limit: int, bytes_per_s: float | None) -> list[str]:
    """Return the history's size and the outcome. A survivor also completes a further step."""
    with memory_limit(limit) as prefix, WeightsRank(ALWAYS, prefix, library) as rank:
        rank.call("connect")
        before = rank.memory_bytes()[1]
        rank.call("train", weights := int(WEIGHTS_SHARE * limit), 4)
        held = f"{(rank.memory_bytes()[1] - before) / 1e6:,.0f}"
        try:
            rate = rank.call("allocate", int(ALLOCATED_SHARE * limit), bytes_per_s)
            rank.call("train", weights, 1)
        except ChildProcessError:
            if rank.process.returncode != -signal.SIGKILL:
                raise
            return [held, "killed"]
        return [held, f"survived {rate / 1e9:.2f} GB/s"]


def allocations(library: Path, limits_mb: list[int], rates: list[float]) -> str:
    rows = [
        [
            f"{limit:,}",
            str(rate or "at once"),
            *allocation(library, limit * 10**6, rate * 1e9 or None),
        ]
        for limit in limits_mb
        for rate in rates
    ]
    return markdown_table(["Limit, MB", "GB/s", "History, MB", "Outcome"], rows)


def large_model(library: Path, size: int, steps: int, trained_share: float) -> str:
    rows, wire_bytes = [], 0
    with WeightsRank(ALWAYS | {"GRADWIRE_NCCL_HISTORY": "1TB"}, library=library) as rank:
        for step in range(1, steps + 1):
            rank.call("train", size, 1, trained_share)
            record = rank.record()
            sent, wire_bytes = record["wire_bytes"] - wire_bytes, record["wire_bytes"]
            figures = sent, record["history"]["held_bytes"], rank.memory_bytes()[1]
            rows.append([str(step), *(f"{figure / size:.4f}" for figure in figures)])
    return markdown_table(["Step", "Sent / weights", "History, both ends", "Resident"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--plugin", type=Path, default=PLUGIN, help="another build's library")
    commands = parser.add_subparsers(dest="command", required=True)
    command = commands.add_parser("allocation")
    command.add_argument("--limits", type=int, nargs="+", default=[200, 8000], help="in MB")
    command.add_argument(
        "--rates", type=float, nargs="+", default=[0.1, 0.3, 1, 0], help="in GB/s; 0 is at once"
    )
    command = commands.add_parser("weights")
    command.add_argument("--megabytes", type=int, default=6500)
    command.add_argument("--steps", type=int, default=6)
    command.add_argument("--trained", type=float, default=0.25, help="the share that changes")
    given = parser.parse_args()
    if given.command == "allocation":
        print(allocations(given.plugin, given.limits, given.rates))
    else:
        print(large_model(given.plugin, given.megabytes * 10**6, given.steps, given.trained))


if __name__ == "__main__":
    main()
