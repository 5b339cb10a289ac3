"""On a device backend such as NCCL, each rank exchanges only its share of its node's sum.

Such a backend is fast inside a node, and has no bits to reproduce unless the user names an order.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from functools import partial

import torch

from gradwire.torch import _compat
from gradwire.torch._comm import threads
from gradwire.torch._comm.peers import collective_errors
from gradwire.torch._layout import ALL_REDUCE, Layout, is_exchanged
from gradwire.torch._session.context import Context
from gradwire.torch._session.routes.host import HostRoute
from gradwire.torch._session.routes.node_group import NodeGroup
from gradwire.torch._session.supervisor import Job, Supervisor
from gradwire.torch._session.transfer import Operands, Scale, Transfer


class NodeSharesRoute:
    """It needs several nodes, each with the same number of ranks above one."""

    def __init__(self, context: Context, supervisor: Supervisor, host: HostRoute) -> None:
        self._context, self._supervisor, self._host = context, supervisor, host
        self.node = NodeGroup(supervisor.peers)
        supervisor.on_abort.append(partial(self.node.close, has_failed=True))
        threads.finalize(self, self.node.close)  # PyTorch's destructor would abort the group.

    def takes(self, layout: Layout, operands: Operands) -> bool:
        source, lossy = operands.source, self._context.lossy
        if callable(source) or not (_compat.has_streams(source) and is_exchanged(source)):
            return False
        if layout.names and layout.operation != ALL_REDUCE:
            return lossy is not None and not lossy.means.state.spans_model
        return not layout.names or self._context.options.is_hierarchical

    def start(self, transfer: Transfer, operands: Operands) -> None:
        context, source = self._context, operands.source
        assert not callable(source)
        transfer.layout = layout = transfer.layout._replace(is_split=True)
        if context.tuner.wants_gradients:  # All ranks must show the policy the same tensors.
            _compat.await_device(source)
            whole = source.to(getattr(torch, layout.dtype)).cpu()
            offer = partial(context.tuner.offer, layout, whole, self._host.buckets.route(layout))
            self._supervisor.submit(transfer, offer)
        # A lossy method averages over the nodes, whereas an exact exchange adds them.
        divisor = context.world if operands.average else 1
        divisor = len(self._supervisor.peers.nodes.local) if layout.names else divisor
        parts = (
            context.lossy.means.tensors.parts_by_coder(layout, source) if context.lossy else None
        )
        with self._behind(source, gathers=False):
            share, gather = self.node.take(layout, source, parts, divisor)
        scale = Scale(context.world)
        average = (lambda _: scale) if operands.average is True else operands.average
        output = operands.output if gather is None else None  # A gather starts from the share.
        self._host.start(transfer, Operands(share, output, average, operands.shards))
        if gather is not None and not transfer.is_scattered:
            transfer.gather = partial(self._gather, source, gather)

    def _gather(self, source: torch.Tensor, gather: Job) -> torch.Stream:
        with self._behind(source, gathers=True) as stream:
            gather()
        return stream

    @contextlib.contextmanager
    def _behind(self, values: torch.Tensor, *, gathers: bool) -> Iterator[torch.Stream]:
        with (
            collective_errors(),
            torch.inference_mode(),
            self._supervisor.staging.behind(values) as stream,
            self.node.queuing(stream, gathers=gathers),
        ):
            yield stream
