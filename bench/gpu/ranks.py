"""Starts a benchmark's ranks, which pose as the hosts of a cluster on one GPU or the stand-in."""

import os
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

import torch
import torch.distributed as dist

from testbed.cuda import NCCL_SETTINGS
from testbed.nccl.torchrun import torchrun

_MARK = "result: "


def is_rank() -> bool:
    return "RANK" in os.environ


def launch(
    module: str,
    arguments: Sequence[str],
    prefixes: Sequence[Sequence[str]],
    per_host: int,
    variables: Mapping[str, str],
) -> list[str]:
    """Run the module with this interpreter on each host, and return what rank 0 has reported."""
    settings = {"PYTHONPATH": os.pathsep.join(filter(None, sys.path)), "NCCL_DEBUG": "WARN"}
    with tempfile.TemporaryDirectory() as folder:
        script, python = ["-m", module, *arguments], [sys.executable]
        logs = torchrun(
            script, prefixes, per_host, settings | {**variables}, Path(folder), 7200, python
        )
    return [line.removeprefix(_MARK) for line in logs[0].splitlines() if line.startswith(_MARK)]


def join() -> torch.device:
    """NCCL lets ranks share a GPU only if it takes each for a host of its own."""
    rank = os.environ["RANK"]
    for name in () if "CUDA_ON_CPU" in os.environ else NCCL_SETTINGS:  # of imaginary hardware
        os.environ.pop(name, None)
    os.environ.update(NCCL_HOSTID=rank, NCCL_NET="Socket", GRADWIRE_NODE=os.environ["GROUP_RANK"])
    torch.cuda.set_device(device := torch.device("cuda", 0))
    dist.init_process_group("nccl", device_id=device)
    return device


def report(line: str) -> None:
    if dist.get_rank() == 0:
        print(f"{_MARK}{line}", flush=True)
