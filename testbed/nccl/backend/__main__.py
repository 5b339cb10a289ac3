"""Run an unmodified PyTorch job on NVIDIA's NCCL, with its tensors on the CPU.

Usage: torchrun ... -m testbed.nccl.backend SCRIPT [ARGUMENT...]

The job gets NCCL whichever backend it names. testbed/nccl/torchrun.py sets the environment.
"""

import runpy
import sys
from pathlib import Path
from typing import Any

import torch.distributed as dist

from .group import NAME, Group

_init_process_group = dist.init_process_group


def init_process_group(backend: str | None = None, *arguments: Any, **options: Any) -> None:
    _init_process_group(NAME, *arguments, **options)


dist.Backend.register_backend(NAME, Group, devices=["cpu"])
dist.init_process_group = init_process_group
del sys.argv[0]
sys.path.insert(0, str(Path(sys.argv[0]).parent))
runpy.run_path(sys.argv[0], run_name="__main__")
