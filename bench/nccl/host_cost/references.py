"""Top-k with error feedback without gradwire: in plain PyTorch, and in a trial's C++ file.

A trial defines this function. It adds the bf16 gradient g to the residual v, by way of the momentum
u = m * u + g unless u is null. It then moves the k largest magnitudes out of v, clears their
momentum, and returns their number. n is a multiple of 64, and k is at most n / 16.

    extern "C" size_t sparse_pass(const uint16_t* g, float* u, float* v, size_t n, float m,
                                  size_t k, uint32_t* indices, float* values);
"""

import ctypes
import os
import re
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import NamedTuple

import torch

from bench.nccl.host_cost.gradients import varied

MOMENTUM = 0.9  #: of the job's SGD, which dgc takes over
DEFAULT_KEEP = {"topk": 0.01, "dgc": 0.001}
TRIAL_BLOCK, TRIAL_MAX_KEEP = 64, 1 / 16
WARM_UP_STEPS = 3
#: It takes the gradient, the momentum if any, the residual and k, and returns the chosen values.
Select = Callable[[torch.Tensor, torch.Tensor | None, torch.Tensor, int], torch.Tensor]


class Setting(NamedTuple):
    keep: float
    has_momentum: bool

    def __str__(self) -> str:
        return f"keep {self.keep:g}, momentum {MOMENTUM * self.has_momentum:g}"


def setting_of(spec: str, optimizer: str) -> Setting | None:
    """Return what a spec does after its warm-up, or None if it is no top-k."""
    name = spec.partition("(")[0].strip()
    if name not in DEFAULT_KEEP:
        return None
    stated = re.search(r"\bkeep\s*=([^,)]+)", spec)
    keep = float(stated[1]) if stated else DEFAULT_KEEP[name]
    return Setting(keep, name == "dgc" and optimizer == "sgd")


def torch_topk(g: torch.Tensor, u: torch.Tensor | None, v: torch.Tensor, k: int) -> torch.Tensor:
    v.add_(g if u is None else u.mul_(MOMENTUM).add_(g))
    indices = v.abs().topk(k, sorted=False).indices
    values = v[indices]
    v[indices] = 0
    if u is not None:
        u[indices] = 0
    return values


def compile_trial(source: Path, folder: Path) -> Select:
    """Raises RuntimeError if the file does not compile, or selects other values than PyTorch."""
    library = folder / "trial.so"
    command = [os.environ.get("CXX", "c++"), "-std=c++20", "-O3", "-mavx2", "-shared", "-fPIC"]
    if subprocess.run([*command, source, "-o", library], check=False).returncode:
        raise RuntimeError(f"{source} does not compile")
    function = getattr(ctypes.CDLL(str(library)), "sparse_pass", None)
    if function is None:
        raise RuntimeError(f'{source} does not define extern "C" sparse_pass')
    size, pointer = ctypes.c_size_t, ctypes.c_void_p
    function.restype = size
    function.argtypes = [pointer, pointer, pointer, size, ctypes.c_float, size, pointer, pointer]

    def select(g: torch.Tensor, u: torch.Tensor | None, v: torch.Tensor, k: int) -> torch.Tensor:
        indices, values = torch.empty(k, dtype=torch.int32), torch.empty(k)
        state = g.data_ptr(), None if u is None else u.data_ptr(), v.data_ptr()
        return values[
            : function(*state, len(g), MOMENTUM, k, indices.data_ptr(), values.data_ptr())
        ]

    for has_momentum in (False, True):
        found, wanted = (_selected(each, has_momentum) for each in (select, torch_topk))
        if found.shape != wanted.shape or not torch.allclose(found, wanted):
            raise RuntimeError(f"{source} selects other values than torch.topk")
    return select


def _selected(select: Select, has_momentum: bool) -> torch.Tensor:
    g, u, v = torch.randn(3, 2**14, generator=torch.Generator().manual_seed(0))
    return select(g.bfloat16(), u if has_momentum else None, v, 100).sort().values


def nanoseconds(select: Select, setting: Setting, sample: list[torch.Tensor], steps: int) -> float:
    """Return the median CPU time per element and step, for tensors cut to whole blocks."""
    sample = [gradient for gradient in sample if gradient.numel() >= TRIAL_BLOCK]
    sizes = [gradient.numel() // TRIAL_BLOCK * TRIAL_BLOCK for gradient in sample]
    states = [(torch.zeros(n) if setting.has_momentum else None, torch.zeros(n)) for n in sizes]
    seconds = []
    for step in range(WARM_UP_STEPS + steps):
        gradients = [g.flatten()[:n] for g, n in zip(varied(sample, 0, step), sizes, strict=True)]
        began = time.thread_time()
        for g, (u, v) in zip(gradients, states, strict=True):
            select(g, u, v, max(1, int(setting.keep * len(g))))
        seconds.append(time.thread_time() - began)
    return float(median(seconds[WARM_UP_STEPS:]) / sum(sizes)) * 1e9
