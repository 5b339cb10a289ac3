"""Run a job on two nodes over loopback, and add up what the first node's ranks have measured."""

import json
import tempfile
from pathlib import Path
from statistics import median
from typing import NamedTuple

from testbed.nccl.torchrun import torchrun

NODES = 2
#: Jobs with and without `attach` make different connections, so NCCL's buffers are kept small.
VARIABLES = {"NCCL_NET_PLUGIN": "none", "NCCL_MAX_NCHANNELS": "1", "NCCL_BUFFSIZE": str(2**19)}
# Without a delay, the stand-in does an idle device's work in the thread that has queued it.
VARIABLES["CUDA_ON_CPU_LAG_US"] = "1"


class Job(NamedTuple):
    sample: str  #: a file of `torch.save` with a list of gradients
    checkout: str  #: whose gradwire runs
    spec: str | None  #: None runs without `attach`
    shape: str
    per_node: int
    optimizer: str
    skip: int
    steps: int


class Cost(NamedTuple):
    """A node's CPU time per parameter and step, and its bytes per parameter."""

    own_ns: float
    process_ns: float
    peak_bytes: float
    held_bytes: float
    device_bytes: float


def measure(job: Job, elements: int) -> Cost:
    script = ["-m", "bench.nccl.host_cost.rank", json.dumps(job)]
    prefixes = [["env", f"GRADWIRE_NODE=node{node}"] for node in range(NODES)]
    timeout = 600 + 60 * (job.skip + job.steps)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        torchrun(script, prefixes, job.per_node, VARIABLES, folder, timeout)
        ranks = [json.loads((folder / f"{r}.json").read_text()) for r in range(job.per_node)]

    def typical(key: str) -> float:
        steps = zip(*(rank[key] for rank in ranks), strict=True)
        return float(median(map(sum, steps))) / elements

    return Cost(
        own_ns=typical("own_s") * 1e9,
        process_ns=typical("process_s") * 1e9,
        peak_bytes=typical("peak"),
        held_bytes=sum(rank["held"] for rank in ranks) / elements,
        device_bytes=sum(rank["device"] for rank in ranks) / elements,
    )
