"""What exact exchanges keep between steps, for each layout that the ranks have agreed on."""

from __future__ import annotations

import itertools

import numpy as np

from gradwire import _core
from gradwire.dtypes import parse_dtype
from gradwire.torch._comm.layout import ALL_REDUCE, Layout
from gradwire.torch._comm.peers import Peers
from gradwire.torch._config.options import Options
from gradwire.torch._config.spec import parse_spec
from gradwire.torch._session.tuner import Tuner


class Buckets:
    def __init__(self, options: Options, peers: Peers) -> None:
        self.is_coded = True  #: False sends all values stored; set it before the first exchange
        self._options, self._peers = options, peers
        self._numbers: dict[Layout, int] = {}  # for the messages' headers
        self._buckets: dict[tuple[int, int, bool], _core.ExchangeBucket] = {}

    def route(self, layout: Layout) -> str:
        is_whole = layout.operation == ALL_REDUCE
        return self._options.way(self._peers.world) if is_whole else layout.operation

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
        if not self.is_coded:
            codecs = [parse_spec("lossless(coder=stored)").compress_options()] * len(codecs)
        return _core.ExchangeBucket(
            number,
            dtype,
            coding.tensors,
            peers.rank,
            peers.world,
            codecs[0],
            options.sum_order,
            scales,
            options.piece_of(dtype, peers.nodes),
            even_shards=layout.operation != ALL_REDUCE,
            groups=codecs[1:],
            gather_deltas=layout.sends_deltas,
            partitions=coding.partitions,
            nodes=peers.nodes.numbers,
        )
