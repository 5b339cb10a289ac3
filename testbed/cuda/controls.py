"""Loads the stand-in into a process with the CUDA build of PyTorch, and sets its timing.

An unmodified script gets delays from CUDA_ON_CPU_LAG_US and CUDA_ON_CPU_SEED; see `set_delays`.
"""

import ctypes
import os
import zlib
from collections.abc import Callable
from ctypes import c_double, c_uint, c_void_p
from functools import cache
from pathlib import Path
from typing import NamedTuple

from testbed.cuda import NCCL_SETTINGS, OPERATORS, RUNTIME

_release_flags: list[ctypes.c_bool] = []  # A stream may read its flag at any later time.


@cache
def _library(path: Path) -> ctypes.CDLL:
    return ctypes.CDLL(str(path))


def replace_runtime(packages: Path) -> None:
    """Call this before PyTorch is imported from that folder."""
    for name, value in {**NCCL_SETTINGS, "TORCH_DISABLE_NATIVE_JIT": "1"}.items():
        os.environ.setdefault(name, value)
    libraries = ("nvidia/cu13/lib/libcudart.so.13", "nvidia/nccl/lib/libnccl.so.2")
    _library(RUNTIME).stand_in_load(*(bytes(packages / name) for name in libraries))
    seed, lag_us = os.environ.get("CUDA_ON_CPU_SEED"), os.environ.get("CUDA_ON_CPU_LAG_US", 0)
    set_delays(float(lag_us) / 1e6, None if seed is None else (seed, os.environ.get("RANK")))


def replace_kernels() -> None:
    """Call this after PyTorch has been imported."""
    _library(OPERATORS).stand_in_replace_kernels()
    ctypes.pythonapi.Py_AtExit(_library(OPERATORS).stand_in_end)


def keep_fused_attention_off() -> None:
    """The stand-in has no fused attention, so a script that asks for it gets plain operators."""
    import torch._dynamo  # It lists PyTorch's own functions when it is imported.

    for backend in ("flash", "mem_efficient", "cudnn"):
        setattr(torch._C, f"_set_sdp_use_{backend}", lambda _is_on: None)


def set_delays(longest_s: float, seed: object = None) -> None:
    """Delay every copy and kernel by this time, or with a seed by a random part of it."""
    number = 0 if seed is None else zlib.crc32(repr(seed).encode()) | 1
    _library(RUNTIME).stand_in_set_delays(c_double(longest_s), c_uint(number))


def set_speed(flops_per_second: float) -> None:
    """Slow matrix products down to this rate. The additional time takes no CPU, as on a GPU."""
    _library(OPERATORS).stand_in_set_seconds_per_flop(c_double(1 / flops_per_second))


class Counts(NamedTuple):
    """What a process has done on its devices so far."""

    kernels: int  #: that a GPU would have launched
    spinning_waits: int  #: calls that keep a core busy for as long as the device is behind
    spun_ns: int
    own_kernels: int  #: of gradwire, which are among `kernels`
    bytes_to_host: int  #: that copies have brought from a device
    pool_bytes: int  #: that gradwire holds outside PyTorch's allocator


def counts() -> Counts:
    read = _library(RUNTIME).stand_in_counts
    read.restype = ctypes.POINTER(ctypes.c_uint64 * len(Counts._fields))
    return Counts(*read().contents)


def hold(stream: int) -> Callable[[], None]:
    """Stop the stream with this handle, behind its queued work, until the result is called."""
    _release_flags.append(flag := ctypes.c_bool(False))
    _library(RUNTIME).stand_in_hold(c_void_p(stream), ctypes.byref(flag))
    return lambda: setattr(flag, "value", True)
