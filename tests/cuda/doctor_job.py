"""The doctor, with faults planted on rank 1.

FAULT names one for the runs with the plugin. "bit" also damages one result in each of NCCL's runs.
"""

import os
import signal
import sys

import torch
import torch.distributed as dist
from gradwire.doctor.__main__ import main


def plant(collective, fault):
    """Damage the first result of more than 1000 elements, which belongs to an untimed step."""
    real = getattr(dist, collective)

    def faulty(tensor, *arguments):
        real(tensor, *arguments)
        if len(tensor) > 1000 and tensor.any():  # The doctor measures the link with zeros.
            setattr(dist, collective, real)
            if fault == "crash":
                signal.raise_signal(signal.SIGKILL)
            if fault == "hang":
                signal.pause()
            tensor.view(torch.uint8)[-2] ^= 1

    setattr(dist, collective, faulty)


fault = os.environ.get("FAULT")
if fault and os.environ["RANK"] == "1":
    if os.environ.get("NCCL_NET") == "gradwire":
        plant("broadcast", fault)
    elif fault == "bit":
        plant("all_to_all_single" if "NCCL_SOCKET_NTHREADS" in os.environ else "all_reduce", fault)
sys.exit(main())
