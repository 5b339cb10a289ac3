"""The session of "blockwise": named tensors are quantized on their device and the user's group."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator
from functools import partial

import torch
import torch.distributed as dist

from gradwire.errors import ArgumentError, TransportError
from gradwire.torch import _compat
from gradwire.torch._blockwise import Blockwise
from gradwire.torch._comm.layout import ALL_REDUCE, Layout
from gradwire.torch._comm.peers import CollectiveError, Peers, collective_errors
from gradwire.torch._config.options import Options
from gradwire.torch._session.plain import PlainSession
from gradwire.torch._session.transfer import Average, Source, Transfer
from gradwire.torch._stats import Counters


class BlockwiseSession(PlainSession):
    """Its only state is the number of steps in the statistics, which seeds the rounding."""

    def __init__(self, options: Options, peers: Peers, counters: Counters | None = None) -> None:
        """peers: closed here; the ranks have used them to agree and to find their nodes."""
        super().__init__(options, peers.parent, counters)
        self._nodes = peers.nodes
        self._blockwise = Blockwise(options.spec.bits, peers.parent, peers.nodes)
        self._first_rank = dist.get_global_rank(peers.parent, 0)  # tells a mesh's groups apart
        self._streams: dict[torch.device, torch.Stream] = {}
        peers.close()

    def _start_plain(
        self,
        transfer: Transfer,
        layout: Layout,
        source: Source,
        output: torch.Tensor | None,
        average: Average,
    ) -> None:
        try:
            self.settle()
            if not layout.names:
                return super()._start_plain(transfer, layout, source, output, average)
            tensor = source() if callable(source) else source
            with collective_errors():
                self._reduce(transfer, layout, tensor, output, average)
        except (CollectiveError, TransportError) as error:
            return transfer.end(TransportError(f"{transfer.where}: {error}; {self.consequence}"))
        return self._finish(transfer)

    def _reduce(
        self,
        transfer: Transfer,
        layout: Layout,
        tensor: torch.Tensor,
        output: torch.Tensor | None,
        average: Average,
    ) -> None:
        if _compat.is_capturing(tensor):
            raise ArgumentError(
                "blockwise cannot be captured in a device graph: every replay would round with the "
                "same noise, which biases the gradients; capture only the forward pass"
            )
        divisor = average(self.maximum).divisor if callable(average) else self.world
        # The copies that tensor parallelism keeps of a parameter must be rounded alike, so their
        # noise may depend on neither the group nor a tensor's place.
        seed = (self.counters.read().steps, 0 if self.may_have_copies else self._first_rank)
        if layout.operation == ALL_REDUCE:
            output, phases = tensor, 2
            reduce = partial(self._blockwise.all_reduce, tensor, seed=seed, names=layout.names)
        else:
            assert output is not None
            names, phases = layout.names if self.may_have_copies else (), 1
            seed_of_module = (*seed, layout.bucket)
            reduce = partial(
                self._blockwise.reduce_scatter, output, tensor, seed=seed_of_module, names=names
            )
        with self._overlapping(transfer, layout, tensor):
            sent, between = reduce(average=bool(average), sizes=list(map(math.prod, layout.shapes)))
            if divisor != self.world:
                output.mul_(self.world / divisor)
        dense = phases * tensor.nbytes * (self.world - 1) // self.world
        ring_bytes = self._nodes.ring_bytes(tensor.nbytes, phases)
        self.counters.add_quantized(layout.operation, dense, sent, between, ring_bytes)

    @contextlib.contextmanager
    def _overlapping(
        self, transfer: Transfer, layout: Layout, tensor: torch.Tensor
    ) -> Iterator[None]:
        """DDP calls on the stream of the backward pass, whereas FSDP has one for reductions."""
        if not _compat.has_streams(tensor):
            yield
            return
        stream = current = torch.accelerator.current_stream(tensor.device)
        if layout.is_last is not None:
            if tensor.device not in self._streams:
                self._streams[tensor.device] = torch.Stream(tensor.device)
            stream = self._streams[tensor.device]
            stream.wait_stream(current)
            tensor.record_stream(stream)
        with _compat.copy_of(stream):
            yield
        transfer.written_by(stream)
