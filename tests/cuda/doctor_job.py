"""The doctor, with the fault that FAULT names planted on rank 1 while the plugin is in use."""

import itertools
import os
import signal
import sys

import torch
import torch.distributed as dist
from gradwire.doctor.__main__ import main

broadcast, calls = dist.broadcast, itertools.count()


def faulty_broadcast(tensor, root):
    broadcast(tensor, root)
    if len(tensor) > 100_000 and next(calls) == 0:
        if fault == "crash":
            signal.raise_signal(signal.SIGKILL)
        if fault == "hang":
            signal.pause()
        tensor.view(torch.uint8)[-2] ^= 1


fault = os.environ.get("FAULT")
if fault and os.environ["RANK"] == "1" and os.environ.get("NCCL_NET") == "gradwire":
    dist.broadcast = faulty_broadcast
sys.exit(main())
