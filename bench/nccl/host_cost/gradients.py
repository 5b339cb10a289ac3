"""The captured gradients, and a different variant of them for each rank and step."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import torch

from bench.training.replay import with_random_signs
from testbed import ROOT
from testbed.cuda import ON_CUDA

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
CAPTURE = ROOT / "build/gradients/smollm2-135m-instruct-bf16.safetensors"


def captured() -> Path:
    """Capture the gradients if they are missing. The CUDA environment has Transformers."""
    if not CAPTURE.exists():
        print(f"capturing the gradients of {MODEL}", file=sys.stderr)
        command = [ON_CUDA, "python", "-m", "bench.nccl.host_cost.capture", MODEL, str(CAPTURE)]
        if subprocess.run(command, check=False).returncode:
            raise RuntimeError("capturing gradients failed; it needs Hugging Face, or --gradients")
    return CAPTURE


def varied(sample: list[torch.Tensor], rank: int, step: int) -> Iterator[torch.Tensor]:
    """Yield each tensor with its rows rotated and random rows negated."""
    torch.default_generator.manual_seed(step << 8 | rank)
    for gradient in sample:
        yield from with_random_signs([gradient.roll(rank + 7 * step, 0)])
