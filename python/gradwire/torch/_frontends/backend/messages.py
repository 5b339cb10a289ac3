"""Point-to-point messages: a large float tensor is sent as a length and a frame."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

from gradwire import _core
from gradwire.dtypes import parse_dtype
from gradwire.errors import ArgumentError, CorruptError
from gradwire.torch._comm.nodes import Nodes
from gradwire.torch._frontends.backend.work import ReceiveWork
from gradwire.torch._layout import is_exchanged
from gradwire.torch._stats import Counters

_LENGTH = 8


class Messages:
    """Sender and receiver decide alike, from dtype and size, whether a message is compressed."""

    def __init__(
        self, options: _core.CompressOptions, min_bytes: int, counters: Counters, nodes: Nodes
    ) -> None:
        self._options, self._min_bytes, self._counters = options, min_bytes, counters
        self._nodes = nodes

    def is_large(self, tensor: Any) -> bool:
        return is_float(tensor) and bool(tensor.nbytes >= self._min_bytes)

    def send(self, tensor: Any, post: Callable[[list[Any]], Any], peer: int) -> Any:
        if self.is_large(tensor):
            message = self.encode(tensor)
        else:
            self._counters.add_plain(tensor.nbytes, 0.0)
            message = tensor.cpu()  # Gloo sends only from host memory
        if peer not in self._nodes.local:
            self._counters.add_between_nodes(message.nbytes, tensor.nbytes)
        return post([message])

    def count_broadcast(self, message: Any, tensor: Any) -> None:
        """Count on the root what has to reach each of the other nodes."""
        others = self._nodes.count - 1
        self._counters.add_between_nodes(others * message.nbytes, others * tensor.nbytes)

    def receive(self, tensor: Any, post: Callable[[list[Any]], Any]) -> Any:
        if not self.is_large(tensor):
            return receive_plain(tensor, post)
        # Gloo accepts a message that is shorter than its buffer, so no length is sent ahead.
        bound = _core.compress_bound(parse_dtype(tensor.dtype), tensor.numel())
        buffer = torch.empty(_LENGTH + bound, dtype=torch.uint8, device="cpu")
        buffer[:_LENGTH] = 0
        return ReceiveWork(post([buffer]), lambda: self.decode(buffer, tensor))

    def encode(self, tensor: Any) -> Any:
        began = time.monotonic()
        shape = (tensor.numel() // tensor.shape[-1], tensor.shape[-1]) if tensor.ndim > 1 else None
        dtype = parse_dtype(tensor.dtype)
        frame = _core.compress(_bits(tensor), dtype, shape or (tensor.numel(),), self._options)
        message = bytearray(len(frame).to_bytes(_LENGTH, "little")) + frame
        self._counters.add_message(tensor.nbytes, len(message), time.monotonic() - began)
        return torch.frombuffer(message, dtype=torch.uint8)

    def decode(self, message: Any, tensor: Any) -> None:
        data = message.numpy()
        length = int.from_bytes(data[:_LENGTH], "little")
        if not 0 < length <= len(data) - _LENGTH:
            raise CorruptError(
                f"expected a compressed message for {tensor.numel()} elements of {tensor.dtype}; "
                "it is damaged, or the sender's tensor has another size or dtype"
            )
        frame = data[_LENGTH : _LENGTH + length]
        dtype, shape = _core.tensor_header(frame)
        if (dtype, math.prod(shape)) != (parse_dtype(tensor.dtype), tensor.numel()):
            raise ArgumentError(
                f"received {math.prod(shape)} elements of {dtype} for a tensor of {tensor.numel()} "
                f"elements of {parse_dtype(tensor.dtype)}; both ranks must use one size and dtype"
            )
        with torch.inference_mode():
            is_direct = tensor.is_cpu and tensor.is_contiguous()
            values = tensor.data if is_direct else tensor.new_empty(tensor.shape, device="cpu")
            _core.decompress_into(frame, _bits(values), values.nbytes, 1)
            if not is_direct:
                tensor.data.copy_(values)


def receive_plain(
    tensor: torch.Tensor, post: Callable[[list[torch.Tensor]], dist.Work]
) -> dist.Work:
    if tensor.is_cpu:
        return post([tensor])
    host = torch.empty_like(tensor, device="cpu")
    return ReceiveWork(post([host]), lambda: tensor.data.copy_(host))


def is_float(tensor: Any) -> bool:
    return is_exchanged(tensor) and not tensor.is_meta


def _bits(tensor: Any) -> np.ndarray[Any, Any]:
    flat = tensor.detach().contiguous().cpu().as_strided([tensor.numel()], [1])
    return np.asarray(flat.view(torch.uint8))
