"""The buckets of a lossy method and their exchanges. All ranks must use the same layouts."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any

import numpy as np
import torch

from gradwire import _core
from gradwire.dtypes import parse_dtype
from gradwire.torch._comm.ranks import Ranks
from gradwire.torch._layout import ALL_REDUCE, BucketTensor, Layout, Shape
from gradwire.torch._lossy.bucketing import Plan
from gradwire.torch._lossy.facts import Facts
from gradwire.torch._lossy.tensors import Tensors


class LossyBuckets:
    def __init__(
        self, state: _core.LossyState, tensors: Tensors, peers: Ranks, bytes_per_s: float
    ) -> None:
        self.facts = Facts()  #: of the step in progress
        self._state = state
        self._tensors = tensors
        self._peers = peers
        self._bytes_per_s = bytes_per_s
        self._buckets: dict[int, tuple[Layout, _core.LossyBucket]] = {}
        self._shares: dict[int, _core.LossyBucket] = {}  # this rank's part of split reduce-scatters
        self._norms: dict[str, float] = {}

    def bucket(self, layout: Layout) -> _core.LossyBucket:
        known = self._buckets.get(layout.bucket)
        if known is None or known[0] != layout:
            known = layout, self._new_bucket(layout)
            self._buckets[layout.bucket] = known
        return known[1]

    def _new_bucket(self, layout: Layout) -> _core.LossyBucket:
        tensors = self._tensors
        nodes = self._peers.nodes
        named = [
            (name + suffix, one.shape, tensors.exempts(one.group) or tensors.is_omitted(name))
            for suffix in tensors.suffixes
            for name, one in zip(layout.names, layout.tensors, strict=True)
        ]
        make = partial(_core.LossyBucket, self._state, layout.bucket, parse_dtype(layout.dtype))
        if (group := tensors.local_group) is None:
            return make(named)
        coders = [group.coders.get(name, 0) for name, _, _ in named]
        rank = self._peers.rank
        bucket = make(named, rank, nodes.numbers, coders, group.slices, layout.is_by_parameter)
        if layout.is_split and layout.operation != ALL_REDUCE:
            count = len(layout.names)
            firsts = [count * ranks[nodes.position] for ranks in nodes.members]
            self._shares[layout.bucket] = make([t for k in firsts for t in named[k : k + count]])
        return bucket

    def lines(self, layout: Layout) -> list[str]:
        """What ranks compare of a new bucket, because its rounds depend on the loaded state."""
        tensors = self._tensors
        lines = self.bucket(layout).agreement().splitlines() if layout.names else []
        plan = {} if tensors.omits_foreign and not self._state.spans_model else tensors.plan()
        lines += [f"{name} as {plan[name]}" for name in layout.names if name in plan]
        lines = [f"{line} (from the same checkpoint?)" for line in lines]
        return lines if tensors.local_group is None else tensors.local_group.leader_lines(lines)

    def exchange(self, layout: Layout, data: Any, step: int) -> _core.Exchange:
        """Start the exchange of a bucket; data: its bytes, which it reads and overwrites."""
        bucket = self.bucket(layout)
        start = bucket.start
        if layout.operation != ALL_REDUCE:
            scattered = self._shares[layout.bucket] if layout.is_split else bucket
            start = scattered.start_reduce_scatter
        return start(
            data,
            step % 2**32,
            self.facts.keep,
            self.facts.learning_rate_ratio,
            link_bytes_per_s=self._bytes_per_s,
        )

    def add(
        self, layout: Layout, dtype: torch.dtype, data: np.ndarray, loss_scale: float | None
    ) -> bool:
        """Take the next elements of a bucket. Returns False if they overflow under a loss scale."""
        facts = self.facts
        return self.bucket(layout).add(
            parse_dtype(dtype), data, facts.keep, facts.learning_rate_ratio, loss_scale
        )

    def exchange_added(self, layout: Layout, shards: Shape, step: int) -> _core.Exchange:
        facts = self.facts
        return self.bucket(layout).start_added(
            shards, step % 2**32, facts.keep, facts.learning_rate_ratio, self._bytes_per_s
        )

    def begin_on_device(self, layout: Layout, bucket: _core.SparseBucket, **step: Any) -> None:
        position = 0 if self._tensors.local_group is None else self._tensors.position
        keep, ratio = self.facts.keep, self.facts.learning_rate_ratio
        plan = self.bucket(layout)
        bucket.begin(self._state, plan, position, keep=keep, learning_rate_ratio=ratio, **step)

    def round_as_in(self, plan: Plan, layout: Layout) -> None:
        """Round a layout's exact tensors as in other buckets, whose planning decides it."""
        known = self._tensors.shapes().keys()
        for _, names in plan:
            if known >= set(names) and not set(names).isdisjoint(layout.names):
                described = map(self._tensors.describe, names)
                tensors = tuple(BucketTensor(shape, is_exempt) for _, shape, is_exempt in described)
                self._new_bucket(layout._replace(tensors=tensors, names=tuple(names)))

    def note_norms(self, layout: Layout, factor: float) -> None:
        """Call it after an all-reduce, whose means are then multiplied by the factor."""
        for name, norm in zip(layout.names, self.bucket(layout).mean_norms(), strict=True):
            if not layout.is_split or self._tensors.codes(name):
                self._norms[name] = factor * norm

    def take_norms(self, names: Iterable[str]) -> dict[str, float]:
        """Return the norms of the last means, as far as this rank has had them."""
        return {name: self._norms.pop(name) for name in names if name in self._norms}

    def reset(self) -> None:
        """Forget what earlier steps have agreed on; all ranks do it after a step that failed."""
        for bucket in [*(whole for _, whole in self._buckets.values()), *self._shares.values()]:
            bucket.reset()

    def close(self) -> None:
        """Free the buckets; what is kept of their tensors stays, to be saved."""
        self._buckets.clear()
        self._shares.clear()
