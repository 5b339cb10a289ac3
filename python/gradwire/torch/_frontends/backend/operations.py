"""The backend's compressed collectives, in two halves so that several are in flight.

A method starts an operation and returns the function that completes it. One thread calls the
methods and another one the functions, each in the order of the user's calls.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch

from gradwire.torch._comm.peers import Peers, collective_errors
from gradwire.torch._frontends.backend.messages import Messages
from gradwire.torch._layout import (
    ALL_GATHER,
    ALL_REDUCE,
    REDUCE_SCATTER,
    BucketTensor,
    Layout,
    dtype_name,
    memory_order,
)
from gradwire.torch._packing import pack
from gradwire.torch._session.session import Session
from gradwire.torch._session.transfer import Transfer

Finish = Callable[[], None]
_TAG = 3
_MOST_SIZES = 256  # whose buckets are kept; sequence lengths may change in every step


class Operations:
    def __init__(
        self, session: Session, peers: Peers, messages: Messages, same_shapes: bool
    ) -> None:
        self._peers, self._session, self._messages = peers, session, messages
        self._layouts: set[Layout] = set()
        self._count = 0
        self._same_shapes = same_shapes

    def all_reduce(self, tensors: Sequence[Any], average: bool) -> Finish:
        """Reduce the tensors as one run of values, as Gloo does."""
        if len(tensors) == 1:  # Gloo adds in memory order
            tensors = [tensors[0].permute(memory_order(tensors[0].stride()))]
            flat = tensors[0].contiguous().view(-1)
        else:
            flat = pack(tensors)
        shaped = tensors[0] if self._same_shapes and len(tensors) == 1 else flat
        transfer = self._session.start(self._layout(ALL_REDUCE, shaped), flat, average=average)
        return partial(self._finish, transfer, flat, tensors)

    def reduce_scatter(self, output: Any, source: Any, average: bool) -> Finish:
        """source: a flat copy of the user's input."""
        own = source.view(self._peers.world, -1)[self._peers.rank]
        layout = self._layout(REDUCE_SCATTER, own)
        transfer = self._session.start(layout, source, own, average=average)
        return partial(self._finish, transfer, own, [output])

    def all_gather(self, outputs: Sequence[Any], source: Any) -> Finish:
        """outputs: one tensor for all ranks' values, or one for each rank."""
        if len(outputs) == 1:
            flat = outputs[0].contiguous().view(-1)
        else:
            flat = source.new_empty(self._peers.world * source.numel())
        _store(own := flat.view(self._peers.world, -1)[self._peers.rank], source)
        transfer = self._session.start(self._layout(ALL_GATHER, own), flat)
        return partial(self._finish, transfer, flat, outputs)

    def broadcast(self, tensor: Any, root: int) -> Finish:
        def run() -> None:
            if self._peers.rank == root:
                message = self._messages.encode(tensor)
                self._messages.count_broadcast(message, tensor)
                self._peers.broadcast(torch.tensor([len(message)], device="cpu"), root)
                self._peers.broadcast(message, root)
                return
            length = torch.zeros(1, dtype=torch.int64, device="cpu")
            self._peers.broadcast(length, root)
            message = torch.empty(int(length), dtype=torch.uint8, device="cpu")
            self._peers.broadcast(message, root)
            self._messages.decode(message, tensor)

        self._session.guarded(run)
        return lambda: None

    def transfer(self, sources: Mapping[int, Any], outputs: Mapping[int, Any]) -> Finish:
        """Send to and receive from the given ranks: all-to-all, gather and scatter."""
        rank, works = self._peers.rank, []
        buffers = {peer: output.contiguous() for peer, output in outputs.items() if peer != rank}

        def post(method: Any, peer: int) -> Callable[[list[Any]], Any]:
            return lambda tensors: method(tensors, peer, _TAG)

        @collective_errors()
        def start() -> None:
            gloo = self._peers.backend
            for peer, buffer in buffers.items():
                works.append(self._messages.receive(buffer, post(gloo.recv, peer)))
            for peer, source in sources.items():
                if peer == rank:
                    _store(outputs[rank], source)
                else:
                    send = post(gloo.send, peer)
                    works.append(self._messages.send(source.contiguous(), send, peer))

        @collective_errors()
        def finish() -> None:
            for work in works:
                work.wait(self._peers.timeout)
            for peer, buffer in buffers.items():
                _store(outputs[peer], buffer)

        self._session.guarded(start)
        return partial(self._session.guarded, finish)

    def _layout(self, operation: str, shard: torch.Tensor) -> Layout:
        if len(self._layouts) >= _MOST_SIZES:
            while self._layouts:
                self._session.forget(self._layouts.pop())
        # A bucket carries one exchange at a time, so consecutive operations use different ones.
        self._count += 1
        tensors = (BucketTensor(tuple(shard.shape)),)
        layout = Layout(self._count % 2, dtype_name(shard.dtype), tensors, operation=operation)
        self._layouts.add(layout)
        return layout

    def _finish(self, transfer: Transfer, flat: Any, outputs: Sequence[Any]) -> None:
        self._session.wait(transfer)
        parts = flat.split([t.numel() for t in outputs])
        for output, part in zip(outputs, parts, strict=True):
            _store(output, part)


def _store(output: Any, values: Any) -> None:
    if output.data_ptr() != values.data_ptr():
        output.data.copy_(values.reshape(output.shape))
