"""NCCL's operations on contiguous CPU tensors, through testbed/nccl/rank/exports.cc."""

import ctypes
import functools
import os
from collections.abc import Sequence
from ctypes import c_bool, c_int, c_size_t, c_void_p
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from testbed.nccl.ranks import FOLDER, RELEASE, library

_TYPES = {
    torch.uint8: b"u8",
    torch.int32: b"i32",
    torch.int64: b"i64",
    torch.float16: b"f16",
    torch.bfloat16: b"bf16",
    torch.float32: b"f32",
    torch.float64: b"f64",
}
_OPERATORS = ["SUM", "PRODUCT", "MAX", "MIN"]


class Transfer(NamedTuple):
    sends: bool
    peer: int
    tensor: Tensor


class _CTransfer(ctypes.Structure):
    _fields_ = (("sends", c_bool), ("peer", c_int), ("data", c_void_p), ("size", c_size_t))


_STAND_IN = ctypes.CDLL(str(FOLDER / "librank.so"))


def _call(name: str, *arguments: object) -> None:
    function = getattr(_STAND_IN, name)
    function.restype = ctypes.c_char_p
    if error := function(*arguments):
        raise RuntimeError(error.decode())


@functools.cache
def _load_nccl() -> None:
    _call("rank_load", bytes(library(RELEASE)), int(os.environ.get("LOCAL_RANK", 0)))


def _memory(tensor: Tensor) -> tuple[c_void_p, c_size_t]:
    if not tensor.is_contiguous():
        raise ValueError("NCCL needs contiguous tensors")
    return c_void_p(tensor.data_ptr()), c_size_t(tensor.nbytes)


class Communicator:
    def __init__(self, store: dist.Store, rank: int, size: int) -> None:
        _load_nccl()
        if rank == 0:
            unique_id = ctypes.create_string_buffer(128)
            _call("rank_create_id", unique_id)
            store.set("id", unique_id.raw)
        self._handle = c_void_p()
        _call("rank_join", ctypes.byref(self._handle), store.get("id"), rank, size)

    def collective(
        self, kind: str, source: Tensor, target: Tensor, op: str | None, root: int
    ) -> None:
        """Without an operator, the tensors may have any type."""
        reduction = (_TYPES[source.dtype], _OPERATORS.index(op)) if op else (b"u8", 0)
        buffers = *_memory(source), *_memory(target)
        _call("rank_collective", self._handle, kind.encode(), *buffers, *reduction, root)

    def transfer(self, group: Sequence[Transfer]) -> None:
        fields = [_CTransfer(sends, peer, *_memory(tensor)) for sends, peer, tensor in group]
        _call("rank_transfer", self._handle, (_CTransfer * len(group))(*fields), len(group))

    def destroy(self) -> None:
        _call("rank_destroy", self._handle)
