"""A lossy method on logical ranks: each has the reducer and the backward pass of ``attach``.

They see the same loop, so they can take turns until the end of a pass. As from a device, each
rank's gradient goes straight into its residuals, so the ranks can share one gradient's memory.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch

from gradwire import _core
from gradwire.torch._compare.averaging import Lossless, Traffic
from gradwire.torch._compare.gradients import Bucket, Gradients
from gradwire.torch._compare.replica import Replica
from gradwire.torch._config.names import Names
from gradwire.torch._config.spec import Spec
from gradwire.torch._layout import dtype_name
from gradwire.torch._loop.backward import BackwardPass
from gradwire.torch._loop.passes import Passes
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._lossy.bucketing import PendingMean
from gradwire.torch._lossy.mapped import zero_bytes
from gradwire.torch._lossy.means import LossyMeans
from gradwire.torch._lossy.tensors import CODED

_CHUNK_BYTES = 1 << 19


class _Means(LossyMeans):
    prefix = ""  #: of the tensors' names, which is not the user's

    def warn(self, text: str) -> None:
        super().warn(text.replace(self.prefix, ""))


class Lossy(Lossless):
    def __init__(
        self, spec: Spec, ranks: int, replicas: Sequence[Replica], warnings: set[str]
    ) -> None:
        """replicas: one for all ranks, or one for each if the method lets them drift apart."""
        super().__init__(spec, ranks)
        self.reducers: list[LossyReducer] = []
        self._passes: dict[int, BackwardPass] = {}  # of the ranks whose gradients have been taken
        for rank, peers in enumerate(self._ranks.members):
            replica = replicas[rank % len(replicas)]
            names = Names.from_mapping(replica.weights)
            means = _Means(self._options, peers, names, None, False, warnings)
            means.prefix = replica.prefix
            reducer = LossyReducer(means, names)
            reducer.adapts_optimizers = rank < len(replicas)
            reducer.passes = Passes(means, names.parameters(), may_discard=False)
            reducer.passes.watch()
            reducer.bind(replica.optimizers, None)
            self.reducers.append(reducer)
        self.states = [reducer.means.state for reducer in self.reducers]
        self.learns = self.states[0].wants_samples
        are_coded = all(dtype_name(p.dtype) in CODED for p in replicas[0].parameters.values())
        self.takes_early = are_coded and len(replicas) == 1 and not self.learns
        self._has_idle = False  # A rank has not used some parameter in this step.
        self.reducers[0].means.warn_if_ineffective()

    def close(self) -> None:
        for reducer in self.reducers:
            reducer.close()
        super().close()

    def take(self, rank: int, gradients: Gradients, idle: set[str]) -> None:
        maximum = self._ranks.members[rank].maximum
        backward = self._passes[rank] = BackwardPass(self.reducers[rank], maximum, frozenset(idle))
        backward.begin()
        self._has_idle |= bool(idle)
        for layout, rows in gradients.buckets:
            if layout.dtype in CODED:
                data = rows[rank % len(rows)].view(torch.uint8).numpy()
                backward.add(backward.begin_stream(layout), rows.dtype, data)
        self.states[rank].release_scratch()

    def average(self, gradients: Gradients) -> Traffic:
        for rank in range(self.ranks):
            if rank not in self._passes:
                self.take(rank, gradients, gradients.unused)
        sent, message = super().average(gradients)
        sent += self._end_passes() / self.ranks
        if self.learns:
            own, means = zip(*map(_core.lgc_take_coded, self.states), strict=True)
            if energy := math.fsum((mean := np.mean(own, 0)) ** 2):
                self.coding_errors[self.step - 1] = math.fsum((mean - means[0]) ** 2) / energy
        return Traffic(sent, message)

    def _end_passes(self) -> float:
        """Return the bytes that all ranks have sent for that."""
        passes = [self._passes.pop(rank) for rank in range(self.ranks)]
        joined = list(map(max, *(backward.vote() for backward in passes)))
        for backward in passes:
            if error := backward.take_votes(joined):
                raise error
        has_idle, self._has_idle = self._has_idle, False
        if has_idle or self.learns or self.reducers[0].means.may_drift:
            return self._ranks.run(lambda rank: passes[rank.rank].end(has_failed=False))
        for backward in passes:  # They need no collective, and threads would slow a small model.
            backward.end(has_failed=False)
        return 0

    def _average(self, bucket: Bucket) -> Traffic:
        layout, rows = bucket
        if layout.dtype not in CODED:
            return super()._average(bucket)
        buckets = [reducer.means.buckets for reducer in self.reducers]
        if self.takes_early:  # A dense mean would otherwise take a gradient's memory on each rank.
            means = zero_bytes(rows[0].nbytes)
            for own in buckets:
                own.bucket(layout).share_means(means)
        exchanges = [own.exchange_added(layout, (), self.step) for own in buckets]

        def after_turn(rank: int) -> None:
            """Free the rank's mean and scratch memory, which each take as much as a gradient."""
            if exchanges[rank].done() and not exchanges[rank].error():
                buckets[rank].note_norms(layout, 1.0)
                _take_mean(buckets[rank].bucket(layout), rows[rank % len(rows)])
            self.states[rank].release_scratch()

        sent, stats = self._run(exchanges, after_turn)
        message = 0
        for rank, found in enumerate(stats):
            self._passes[rank].end_bucket(PendingMean(layout, rows[rank % len(rows)], lambda: None))
            message += sum(found["lossy"][key] for key in ("exact", "index", "values", "frames"))
        return Traffic(sent, message / self.ranks)


def _take_mean(bucket: _core.LossyBucket, row: torch.Tensor) -> None:
    chunk = torch.empty(_CHUNK_BYTES, dtype=torch.uint8, device="cpu")
    row.zero_()
    while piece := bucket.take_mean(chunk.numpy()):
        values = chunk[piece.values_at :].view(row.dtype)[: piece.count]
        if piece.is_sparse:
            row.index_copy_(0, chunk.view(torch.int64)[: piece.count], values)
        else:
            row[piece.first : piece.first + piece.count] = values
