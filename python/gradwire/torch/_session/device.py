"""The session on a device backend such as NCCL, if the user has named no order of summation.

Such a backend has no bits to reproduce, and it is fast inside a node. So each rank exchanges only
its share of the node's sum, and a group inside one node needs no lossless exchange at all.
"""

from __future__ import annotations

import contextlib
import math
import sys
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import numpy as np
import torch

from gradwire import _core
from gradwire.torch import _compat
from gradwire.torch._comm.layout import ALL_REDUCE, Layout, is_exchanged
from gradwire.torch._comm.peers import Peers, collective_errors
from gradwire.torch._config.names import Names
from gradwire.torch._config.options import Options
from gradwire.torch._config.spec import parse_spec
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._lossy.means import Shapes
from gradwire.torch._session.plain import PlainSession
from gradwire.torch._session.session import Job, Session
from gradwire.torch._session.shares import Shares
from gradwire.torch._session.transfer import Average, Scale, Source, Transfer
from gradwire.torch._session.tuner import Tuner
from gradwire.torch._stats import Counters


class DeviceSession(Session):
    def __init__(
        self, options: Options, peers: Peers, counters: Counters | None, *, recovers: bool
    ) -> None:
        self._shares: Shares | None = None
        super().__init__(options, peers, counters, recovers=recovers)
        self._splits = peers.nodes.is_even and not peers.nodes.is_flat
        if peers.nodes.count == 1 and not (spec := options.spec).is_lossy:
            if spec.method and not spec.is_auto:
                spec = parse_spec(spec.text.partition("+")[0] if spec.cast else "none")
            self.tuner = Tuner(replace(options, spec=spec), self.rank, 1)

    # --- on the caller's thread -------------------------------------------------------------------

    def connect_node(self, device: torch.device | None) -> None:
        """Make the node's group before activations fill the device; None if that is unknown."""
        if self._splits and self.options.spec.method:
            self.call("connecting the node", partial(self._connect_node, device))

    def _connect_node(self, device: torch.device | None, peers: Peers) -> None:
        if peers.all_true(device is not None):
            with collective_errors():
                self._shares = Shares(peers, device)

    def track(
        self, names: Names, shapes: Shapes | None = None, scatters: bool = False
    ) -> LossyReducer | None:
        lossy = super().track(names, shapes, scatters)
        self._group_by_node(self._splits)
        return lossy

    def wait(self, transfer: Transfer) -> None:
        super().wait(transfer)
        if (rest := transfer.rest) is not None:
            transfer.rest = None
            try:
                rest()
            except Exception as error:
                self.abort(error)
                raise self._final_error() from None
            transfer.order_stream()

    def forget(self, layout: Layout) -> None:
        super().forget(layout)
        super().forget(layout._replace(is_split=True))

    def close(self) -> None:
        # NCCL's orderly shutdown waits for the node, but a rank that has raised may be alone.
        self._close_shares(has_failed=bool(self._open) or sys.exc_info()[0] is not None)
        super().close()

    def _start_exchange(
        self,
        transfer: Transfer,
        layout: Layout,
        source: Source,
        output: torch.Tensor | None,
        average: Average,
    ) -> None:
        if not callable(source) and self._is_split(layout, source):
            layout = layout._replace(is_split=True)
            # A lossy method averages over the nodes, and an exact exchange adds them.
            divisor = len(self.peers.nodes.local) if layout.names else self.world if average else 1
            source = self._take_share(transfer, layout, source, divisor)
            average = (lambda _: Scale(self.world)) if average is True else average
        super()._start_exchange(transfer, layout, source, output, average)

    def _is_split(self, layout: Layout, source: torch.Tensor) -> bool:
        if not (self._splits and _compat.has_streams(source) and is_exchanged(source)):
            return False
        if layout.names and layout.operation != ALL_REDUCE:
            return self.lossy is not None and not self.lossy.means.state.spans_model
        return not layout.names or self.options.is_hierarchical

    def _take_share(
        self, transfer: Transfer, layout: Layout, source: torch.Tensor, divisor: int
    ) -> torch.Tensor:
        if self.tuner.wants_gradients:  # all ranks must show the policy the same tensors
            whole = PlainSession._prepare(self, layout, source).cpu()
            route = self.buckets.route(layout)
            self._submit(transfer, partial(self.tuner.offer, layout, whole, route))
        local = self.lossy and self.lossy.means.local_group
        with self._behind(source):
            self._shares = self._shares or Shares(self.peers, source.device)
            share, gather = self._shares.take(
                layout, source, local.coders if local else {}, divisor
            )

        def rest(gather: Job) -> None:
            with self._behind(source) as stream:
                gather()
                transfer.written_by(stream)

        transfer.is_split, transfer.rest = True, gather and partial(rest, gather)
        return share

    @contextlib.contextmanager
    def _behind(self, tensor: torch.Tensor) -> Iterator[torch.Stream]:
        with collective_errors(), torch.inference_mode(), self._staging.behind(tensor) as stream:
            yield stream

    # --- on the communication thread --------------------------------------------------------------

    def _prepare(self, layout: Layout, tensor: torch.Tensor) -> torch.Tensor:
        if not layout.is_split:
            return super()._prepare(layout, tensor)
        if not _is_by_parameter(layout):
            return PlainSession._prepare(self, layout, tensor)
        # The loop's state needs whole buckets. Other ranks' tensors are zeros, in untouched pages.
        size = tensor.element_size() * sum(map(math.prod, layout.shapes))
        buffer = torch.from_numpy(np.zeros(size, np.uint8)).view(tensor.dtype)
        self._unpack(layout, tensor, buffer)
        return buffer

    def _exchange(
        self,
        transfer: Transfer,
        scale: Scale | None,
        element_size: int,
        layout: Layout,
        buffer: torch.Tensor,
        done: Job,
    ) -> None:
        if not layout.is_split:
            return super()._exchange(transfer, scale, element_size, layout, buffer, done)
        share = self._pack(layout, buffer)

        def finish() -> None:
            if scale is not None and scale.divisor != self.world:
                share.mul_(self.world / scale.divisor)
            self._unpack(layout, share, buffer)
            done()

        element_size *= len(self.peers.nodes.local)  # a ring would carry the whole bucket
        return super()._exchange(transfer, None, element_size, layout, share, finish)

    def _new_exchange(self, layout: Layout, data: np.ndarray, scales: bool) -> _core.Exchange:
        exchange = super()._new_exchange(layout, data, scales)
        if layout.is_split:
            return _core.among_nodes(exchange, self.peers.nodes.numbers, self.rank)
        return exchange

    def _deliver(
        self,
        transfer: Transfer,
        layout: Layout,
        host: torch.Tensor,
        buffer: torch.Tensor,
        output: torch.Tensor,
        average: Scale | bool,
    ) -> None:
        super()._deliver(transfer, layout, host, self._pack(layout, buffer), output, average)

    def _shard(self, layout: Layout, tensor: torch.Tensor) -> slice:
        if not layout.is_split:
            return super()._shard(layout, tensor)
        index, length = self.peers.nodes.index, len(tensor) // self.peers.nodes.count
        return slice(index * length, (index + 1) * length)

    def _pack(self, layout: Layout, buffer: torch.Tensor) -> torch.Tensor:
        """This rank's share of what ``_prepare`` has returned."""
        if not (_is_by_parameter(layout) and self.lossy):
            return buffer
        return torch.cat([buffer[:0], *self.lossy.means.own_parts(layout, buffer).values()])

    def _unpack(self, layout: Layout, share: torch.Tensor, buffer: torch.Tensor) -> None:
        if share is not buffer and self.lossy is not None:
            at = 0
            for part in self.lossy.means.own_parts(layout, buffer).values():
                part.copy_(share[at : at + len(part)])
                at += len(part)

    # --- failures, on any thread ------------------------------------------------------------------

    def _die(self, error: BaseException, where: str) -> None:
        super()._die(error, where)
        self._close_shares(has_failed=True)

    def _close_shares(self, *, has_failed: bool) -> None:
        shares, self._shares = self._shares, None
        if shares is not None:
            shares.close(has_failed=has_failed)


def _is_by_parameter(layout: Layout) -> bool:
    """Shares of a lossy all-reduce are whole parameters; all others are equal runs."""
    return layout.is_split and bool(layout.names) and layout.operation == ALL_REDUCE
