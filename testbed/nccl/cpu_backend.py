"""FSDP2's two collectives on NCCL with CPU tensors, so that the demo needs no CUDA build."""

import contextlib
import ctypes
import os
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from testbed.cuda import RUNTIME
from testbed.nccl.ranks import RELEASE, library

_NAME = "standin"
_TYPES = {torch.bfloat16: b"bf16", torch.float32: b"f32"}


def init_process_group() -> None:
    _call("rank_load", bytes(library(RELEASE)))
    os.environ["TORCH_FR_BUFFER_SIZE"] = "0"  # The flight recorder needs a real backend.
    dist.Backend.register_backend(_NAME, Group, devices=["cpu"])
    dist.init_process_group(_NAME)


def _call(name: str, *arguments: object) -> None:
    """Call a function of rank/exports.cc."""
    function = getattr(ctypes.CDLL(str(RUNTIME)), name)
    function.restype = ctypes.c_char_p
    if error := function(*arguments):
        raise RuntimeError(error.decode())


def _memory(tensor: Tensor) -> tuple[ctypes.c_void_p, ctypes.c_size_t]:
    if not tensor.is_contiguous():
        raise ValueError("NCCL needs contiguous tensors")
    return ctypes.c_void_p(tensor.data_ptr()), ctypes.c_size_t(tensor.nbytes)


class _Done(dist.Work):  # type: ignore[misc]
    def wait(self, timeout: timedelta | None = None) -> bool:
        return True


class Group(dist.ProcessGroup):  # type: ignore[misc]
    """Collectives are synchronous, and those that are missing here raise an error."""

    def __init__(self, store: dist.Store, rank: int, size: int, timeout: timedelta) -> None:
        super().__init__(rank, size)
        bare = torch._C._distributed_c10d.Backend(rank, size)  # PyTorch's hooks need one.
        self._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.CUSTOM, bare)
        #: This encloses each collective, and is given its kind.
        self.observer: Callable[[str], Any] = contextlib.nullcontext
        self._name, self._communicator = "", ctypes.c_void_p()
        if rank == 0:
            _call("rank_create_id", unique_id := ctypes.create_string_buffer(128))
            store.set("id", unique_id.raw)
        _call("rank_join", ctypes.byref(self._communicator), store.get("id"), rank, size)

    def getBackendName(self) -> str:  # noqa: N802
        return _NAME

    def getGroupName(self) -> str:  # noqa: N802
        return self._name

    def setGroupName(self, name: str) -> None:  # noqa: N802
        self._name = name

    def shutdown(self) -> None:
        _call("rank_destroy", self._communicator)

    def all_gather_single(self, output: Tensor, source: Tensor, opts: Any = None) -> dist.Work:
        return self._run("all_gather", output, source)

    def reduce_scatter_single(self, output: Tensor, source: Tensor, opts: Any) -> dist.Work:
        factor = {"SUM": 1, "AVG": 1 / self.size()}[opts.reduceOp.op.name]
        return self._run("reduce_scatter", output, source * factor)

    def _run(self, kind: str, output: Tensor, source: Tensor) -> dist.Work:
        arguments = kind.encode(), *_memory(source), *_memory(output), _TYPES[source.dtype]
        with self.observer(kind):
            _call("rank_collective", self._communicator, *arguments)
        return _Done()
