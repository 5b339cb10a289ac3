"""A script that exits while its GPU is communicating keeps its exit status."""

import os
import subprocess
import sys

from exiting import slow_exit
from nccl.jobs import gradwire

JOB = """
import sys, torch, torch.distributed as dist
dist.init_process_group("nccl", sys.argv[2], rank=int(sys.argv[1]), world_size=2)
first, *others = (torch.randn(4, 4096, 1024) * torch.randn(4096, 1).exp()).bfloat16().float().cuda()
dist.all_reduce(first)
torch.cuda.synchronize()
for _ in range(10):
    for gradient in others:
        dist.all_reduce(gradient, dist.ReduceOp.MAX, async_op=True)
sys.exit(7)
"""


def test_an_exit_during_a_collective(tmp_path):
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
        assert [rank.wait(200) for rank in ranks] == [7, 7]
    finally:
        for rank in ranks:
            rank.kill()
