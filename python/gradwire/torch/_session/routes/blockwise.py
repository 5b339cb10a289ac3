"""The route of "blockwise": tensors are quantized on their device, and use the user's group."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator
from functools import partial

import torch
import torch.distributed as dist

from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._blockwise import Blockwise
from gradwire.torch._comm.nodes import Nodes
from gradwire.torch._comm.peers import collective_errors
from gradwire.torch._layout import ALL_REDUCE, Layout
from gradwire.torch._session.context import Context
from gradwire.torch._session.transfer import Average, Operands, Transfer


class BlockwiseRoute:
    """Its only state is the number of steps in the statistics, which seeds the rounding."""

    def __init__(self, context: Context, nodes: Nodes) -> None:
        self.may_have_copies = True  #: ranks outside the model's mesh may hold the same parameters
        self._context, self._nodes, group = context, nodes, context.group.parent
        all_to_all = partial(dist.all_to_all_single, group=group)
        self._blockwise = Blockwise(context.options.spec.bits, context.rank, nodes, all_to_all)
        self._first_rank = dist.get_global_rank(group, 0)  # It tells a mesh's groups apart.
        self._streams: dict[torch.device, torch.Stream] = {}

    def takes(self, layout: Layout, operands: Operands) -> bool:
        return bool(layout.names)

    def start(self, transfer: Transfer, operands: Operands) -> None:
        source = operands.source
        tensor = source() if callable(source) else source
        with collective_errors():
            self._reduce(transfer, transfer.layout, tensor, operands.output, operands.average)
        transfer.end()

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
        counters, world = self._context.counters, self._context.world
        divisor = average(self._context.group.maximum).divisor if callable(average) else world
        # The copies that tensor parallelism keeps of a parameter must be rounded alike, so their
        # noise may depend on neither the group nor a tensor's place.
        seed = (counters.read().steps, 0 if self.may_have_copies else self._first_rank)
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
            if divisor != world:
                output.mul_(world / divisor)
        dense = phases * tensor.nbytes * (world - 1) // world
        ring_bytes = self._nodes.ring_bytes(tensor.nbytes, phases)
        counters.add_quantized(layout.operation, dense, sent)
        counters.add_between_nodes(between, ring_bytes)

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
