"""A script that exits while its GPU is communicating keeps its exit status."""

import os
import subprocess
import sys

from exiting import slow_exit
from nccl.jobs import gradwire

JOB = """
import sys, time, torch, torch.distributed as dist
torch.cuda.set_device(int(sys.argv[1]))
dist.init_process_group("nccl", sys.argv[2], rank=int(sys.argv[1]), world_size=2)
first = (torch.randn(4096, 1024) * torch.randn(4096, 1).exp()).bfloat16().float().cuda()
second = first.repeat(24, 1)  # This outlasts the interpreter's shutdown.
dist.all_reduce(first)
torch.cuda.synchronize()
dist.all_reduce(second, async_op=True)
time.sleep(300 if dist.get_rank() else 0.2)
sys.exit(7)
"""


def test_an_exit_during_a_collective(tmp_path):
    """Only one rank exits, because PyTorch itself can crash if it loses a peer on its way out."""
    variables = (
        os.environ | gradwire(compress="max", history="off", threads=3) | slow_exit(tmp_path)
    )
    ranks = [
        subprocess.Popen(
            [sys.executable, "-c", JOB, rank, f"file://{tmp_path}/store"],
            env=variables | {"NCCL_HOSTID": rank, "NCCL_NET": "gradwire"},
        )
        for rank in "01"
    ]
    try:
        assert ranks[0].wait(200) == 7
    finally:
        for rank in ranks:
            rank.kill()
            rank.wait()
