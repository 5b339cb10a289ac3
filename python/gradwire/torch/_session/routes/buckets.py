"""Caches the C++ buckets of lossless exchanges, which keep code tables between steps."""

from __future__ import annotations

import itertools
import math

import numpy as np

from gradwire import _core
from gradwire.dtypes import parse_dtype
from gradwire.torch._comm.ranks import Ranks
from gradwire.torch._config.options import Options
from gradwire.torch._config.spec import Spec, parse_spec
from gradwire.torch._layout import ALL_REDUCE, BucketTensor, Layout, Tensors


class Buckets:
    def __init__(self, options: Options, peers: Ranks) -> None:
        self._is_coded = True
        self._options, self._peers = options, peers
        self._numbers: dict[Layout, int] = {}  # for the messages' headers
        self._buckets: dict[tuple[int, str | None, bool], _core.ExchangeBucket] = {}

    def route(self, layout: Layout) -> str:
        parties = self._peers.nodes.count if layout.is_split else self._peers.world
        return self._options.collective(layout, parties)

    def exchange(
        self, layout: Layout, data: np.ndarray, step: int, spec: Spec, scales: bool
    ) -> _core.Exchange:
        """Make the exchange that overwrites ``data``. If it ``scales``, it gives the mean."""
        if (number := self._numbers.get(layout)) is None:
            used = set(self._numbers.values())
            number = self._numbers[layout] = next(n for n in itertools.count() if n not in used)
        # Deltas keep one copy of the last gather, whichever spec "auto" tries.
        key = (number, None if layout.sends_deltas else spec.text, scales)
        if key not in self._buckets:
            self._buckets[key] = self._make(layout, number, spec, scales)
        exchange: _core.Exchange = getattr(self._buckets[key], self.route(layout))(data, step)
        return exchange

    def forget(self, layout: Layout) -> None:
        number = self._numbers.pop(layout, None)
        self._buckets = {key: b for key, b in self._buckets.items() if key[0] != number}

    def keep_only(self, spec: Spec) -> None:
        """Free the buckets of the other specs that "auto" has tried."""
        self._buckets = {key: b for key, b in self._buckets.items() if key[1] in (None, spec.text)}

    def stop_coding(self) -> None:
        """Send all values stored from now on. No exchange may be in flight."""
        self._is_coded = False
        self._buckets = {key: b for key, b in self._buckets.items() if key[1] is None}

    def close(self) -> None:
        self._numbers, self._buckets = {}, {}

    def reset(self) -> None:
        for bucket in self._buckets.values():
            bucket.reset()

    def _make(self, layout: Layout, number: int, spec: Spec, scales: bool) -> _core.ExchangeBucket:
        options, peers, dtype = self._options, self._peers, parse_dtype(layout.dtype)
        tensors, level = layout.tensors, options.link.level
        codecs = [spec.compress_options(level), *options.rules.compress_options(level)]
        rank, world, order, nodes = peers.rank, peers.world, options.sum_order, peers.nodes.numbers
        if layout.is_split:
            rank, world = peers.nodes.index, peers.nodes.count
            order, nodes = _core.SumOrder.rank, []
            if layout.operation == ALL_REDUCE:
                tensors = _share_of(tensors, peers.nodes.position, len(peers.nodes.local))
        if not self._is_coded:
            codecs = [parse_spec("lossless(coder=stored)").compress_options()] * len(codecs)
        return _core.ExchangeBucket(
            number,
            dtype,
            tensors,
            rank,
            world,
            codecs[0],
            order,
            scales,
            options.piece_of(dtype, peers.nodes),
            even_shards=layout.operation != ALL_REDUCE,
            groups=codecs[1:],
            gather_deltas=layout.sends_deltas,
            nodes=nodes,
        )


def _share_of(tensors: Tensors, position: int, count: int) -> Tensors:
    """Describe one of ``count`` equal, padded parts of a bucket. A cut tensor keeps whole rows."""
    sizes = [math.prod(tensor.shape) for tensor in tensors]
    length = -(-sum(sizes) // count)
    parts: list[BucketTensor] = []
    offset = -position * length  # This is where the next tensor begins, relative to the part.
    for tensor, size in zip(tensors, sizes, strict=True):
        begin, end = max(-offset, 0), min(length - offset, size)
        offset += size
        if begin < end:
            row = math.prod(tensor.shape[1:])
            head = min(-begin % row, end - begin)
            rows, tail = divmod(end - begin - head, row)
            shapes = [(head,), (rows, *tensor.shape[1:]), (tail,)]
            parts += [tensor._replace(shape=shape) for shape in shapes if shape[0]]
    if offset < length:
        parts.append(BucketTensor((length - max(offset, 0),)))
    return tuple(parts)
