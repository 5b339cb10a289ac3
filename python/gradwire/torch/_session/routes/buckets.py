"""What exact exchanges keep between steps, for each layout that the ranks have agreed on."""

from __future__ import annotations

import itertools
import math

import numpy as np

from gradwire import _core
from gradwire.dtypes import parse_dtype
from gradwire.torch._comm.peers import Peers
from gradwire.torch._config.options import Options
from gradwire.torch._config.spec import parse_spec
from gradwire.torch._layout import ALL_REDUCE, BucketTensor, Layout
from gradwire.torch._session.tuner import Coding, Tuner


class Buckets:
    def __init__(self, options: Options, peers: Peers) -> None:
        self.is_coded = True  #: False sends all values stored; set it before the first exchange
        self._options, self._peers = options, peers
        self._numbers: dict[Layout, int] = {}  # for the messages' headers
        self._buckets: dict[tuple[int, int, bool], _core.ExchangeBucket] = {}

    def route(self, layout: Layout) -> str:
        parties = self._peers.nodes.count if layout.is_split else self._peers.world
        return self._options.collective(layout, parties)

    def exchange(
        self, layout: Layout, data: np.ndarray, step: int, tuner: Tuner, scales: bool
    ) -> _core.Exchange:
        """data: bytes that it reads and overwrites. scales: by 1 / world, before adding."""
        if (number := self._numbers.get(layout)) is None:
            used = set(self._numbers.values())
            number = self._numbers[layout] = next(n for n in itertools.count() if n not in used)
        # Deltas keep one copy of the last gather, whatever plan is tried.
        key = (number, -1 if layout.sends_deltas else tuner.plan_id, scales)
        if key not in self._buckets:
            self._buckets[key] = self._make(layout, number, tuner, scales)
        exchange: _core.Exchange = getattr(self._buckets[key], self.route(layout))(data, step)
        return exchange

    def forget(self, layout: Layout) -> None:
        number = self._numbers.pop(layout, None)
        self._buckets = {key: b for key, b in self._buckets.items() if key[0] != number}

    def keep_plan(self, plan_id: int) -> None:
        self._buckets = {key: b for key, b in self._buckets.items() if key[1] in (-1, plan_id)}

    def reset(self) -> None:
        for bucket in self._buckets.values():
            bucket.reset()

    def _make(
        self, layout: Layout, number: int, tuner: Tuner, scales: bool
    ) -> _core.ExchangeBucket:
        options, peers, dtype = self._options, self._peers, parse_dtype(layout.dtype)
        coding = tuner.coding(layout)
        codecs = [tuner.spec.compress_options(options.link.level), *coding.groups]
        rank, world, order, nodes = peers.rank, peers.world, options.sum_order, peers.nodes.numbers
        if layout.is_split:
            rank, world = peers.nodes.index, peers.nodes.count
            order, nodes = _core.SumOrder.rank, []
            if layout.operation == ALL_REDUCE:
                coding = _share_of(coding, peers.nodes.position, len(peers.nodes.local))
        if not self.is_coded:
            codecs = [parse_spec("lossless(coder=stored)").compress_options()] * len(codecs)
        return _core.ExchangeBucket(
            number,
            dtype,
            coding.tensors,
            rank,
            world,
            codecs[0],
            order,
            scales,
            options.piece_of(dtype, peers.nodes),
            even_shards=layout.operation != ALL_REDUCE,
            groups=codecs[1:],
            gather_deltas=layout.sends_deltas,
            partitions=coding.partitions,
            nodes=nodes,
        )


def _share_of(coding: Coding, position: int, count: int) -> Coding:
    """One of ``count`` equal runs of a bucket, padded; a cut tensor keeps its whole rows."""
    sizes = [math.prod(tensor.shape) for tensor in coding.tensors]
    length = -(-sum(sizes) // count)
    parts: list[tuple[BucketTensor, int]] = []
    at = -position * length  # of each tensor, from the start of the run
    partitions = coding.partitions or [0] * len(sizes)
    for tensor, size, partition in zip(coding.tensors, sizes, partitions, strict=True):
        begin, end = max(-at, 0), min(length - at, size)
        at += size
        if begin < end:
            row = math.prod(tensor.shape[1:])
            head = min(-begin % row, end - begin)
            rows, tail = divmod(end - begin - head, row)
            shapes = [(head,), (rows, *tensor.shape[1:]), (tail,)]
            parts += [(tensor._replace(shape=shape), partition) for shape in shapes if shape[0]]
    if at < length:
        parts.append((BucketTensor((length - max(at, 0),)), 0))
    return Coding(tuple(t for t, _ in parts), coding.groups, [partition for _, partition in parts])
