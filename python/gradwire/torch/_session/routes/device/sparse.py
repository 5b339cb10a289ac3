"""``dgc`` and ``topk`` with their state on the device, through ``src/device/sparse``.

A pass begins and ends on the communication thread, as on the host's route. Its buckets begin on the
caller's thread, and end when ``settle`` has read what the kernels have found.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Iterator
from functools import partial

import torch

from gradwire import _core
from gradwire.errors import ArgumentError, LimitError
from gradwire.torch import _compat
from gradwire.torch._comm.failures import KINDS
from gradwire.torch._layout import ALL_REDUCE, Layout
from gradwire.torch._lossy.bucketing import PendingMean
from gradwire.torch._session.routes.device.route import DeviceRoute, Flight
from gradwire.torch._session.supervisor import Job
from gradwire.torch._session.transfer import Operands, Scale, Transfer


class SparseRoute(DeviceRoute):
    def connect(self) -> None:
        stream, apart = self.lane.stream.cuda_stream, self.lane.apart.cuda_stream
        self._memory = _core.DeviceMemory(self._gpu, stream, _core.RESERVE_BYTES, apart)
        self._buckets: dict[Layout, _core.SparseBucket] = defaultdict(
            partial(_core.SparseBucket, self._memory)
        )
        self._shared_node = self._node
        self._follow_state()
        self.lane.connect()

    def _follow_state(self) -> None:
        """A checkpoint decides whether nodes or ranks have a state each."""
        is_by_node = self._context.options.is_hierarchical
        self._node = self._shared_node if is_by_node else None
        self.lane.span(is_by_node=is_by_node)

    def takes(self, layout: Layout, operands: Operands) -> bool:
        lossy = self._context.lossy
        if lossy is None or not layout.names or layout.operation != ALL_REDUCE:
            return False
        return lossy.means.is_on_device and super().takes(layout, operands)

    def start(self, transfer: Transfer, operands: Operands) -> None:
        self._follow_state()
        super().start(transfer, operands)

    def _is_new(self, layout: Layout) -> bool:
        return layout not in self._buckets

    def _note_exchange(self, transfer: Transfer) -> None:
        if self._step.note_exchange(transfer):  # The pass's first bucket needs it to have begun.
            self._supervisor.wait(self._supervisor.queue(transfer.where, lambda: None))

    def _begin(
        self, layout: Layout, source: torch.Tensor, operands: Operands, scale: Scale | None
    ) -> tuple[_core.DeviceSchedule, tuple[torch.Tensor, ...], Job | None]:
        context, gather = self._context, None
        assert context.lossy is not None
        if self._node is not None:
            parts = context.lossy.means.tensors.parts_by_coder(layout, source)
            assert parts is not None
            gather = self._node.average_in_place(source, parts)
        source.record_stream(self.lane.stream)
        divisor = scale.divisor if scale else context.world if operands.average else 1
        bucket, number = self._buckets[layout], next(self._numbers) % 2**32
        backward = self._step.lossy_pass()
        begin = backward.begin_on_device(layout, bucket, source, context.world / divisor, number)
        try:
            begin()
        except LimitError:  # The state is not PyTorch's, which may have cached all free memory.
            torch.cuda.empty_cache()
            begin()
        return bucket, (source,), gather

    def _count(self, flight: Flight) -> None:
        context, nodes = self._context, self._supervisor.peers.nodes
        bucket = self._buckets[flight.transfer.layout]
        counted, ring_bytes = bucket.stats(), nodes.ring_bytes(flight.tensors[0].nbytes, 2)
        sent = sum(counted[way]["payload"] for way in ("to_owners", "from_owners"))
        counted["between_nodes"] = round(sent * self.lane.share_between_nodes)
        context.counters.add_exchange(counted, ring_bytes, 0.0, context.options.labels())
        context.counters.add_repeats(int(bucket.has_repeated))

    def _deliver(self, flight: Flight) -> None:
        supervisor, transfer = self._supervisor, flight.transfer
        backward, bucket = self._step.lossy_pass(), self._buckets[transfer.layout]
        if (refusal := bucket.refusal()) is not None:
            is_own = KINDS[refusal[0]] is ArgumentError
            text = f"{transfer.where}: {refusal[1]}{backward.advice if is_own else ''}"
            supervisor.failures.note(KINDS[refusal[0]](text), publish=is_own)
        if supervisor.error is not None and not supervisor.recovers:
            supervisor.failures.await_cause(transfer.where)
            raise supervisor.error
        whole = transfer.layout._replace(is_split=False)
        done, writing = partial(supervisor.finish, transfer), partial(self._writing, transfer)
        backward.end_on_device(PendingMean(whole, flight.tensors[0], done, writing), bucket)

    @contextlib.contextmanager
    def _writing(self, transfer: Transfer) -> Iterator[None]:
        with torch.inference_mode(), _compat.on_stream(self._gathers):
            yield
        transfer.written_by(self._gathers)

    @contextlib.contextmanager
    def reading_state(self) -> Iterator[None]:
        """After an exception in a backward pass, its last transfers may wait for ever."""
        with contextlib.ExitStack() as stack:
            if _compat.backward_pass_id() is None and self.lane.is_stuck():
                self._memory.swap_streams()
                stack.callback(self._memory.swap_streams)
                stack.callback(self.lane.apart.synchronize)
            yield

    def forget(self, layout: Layout) -> None:
        self._buckets.pop(layout, None)

    def close(self) -> None:
        super().close()
        self._buckets.clear()
