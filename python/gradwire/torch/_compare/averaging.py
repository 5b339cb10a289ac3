"""Averages logical ranks' buckets as ``attach`` does, for the specs that keep no state."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch

from gradwire import _core
from gradwire._loopback import run_together
from gradwire.errors import ArgumentError
from gradwire.torch._blockwise import Blockwise
from gradwire.torch._compare.gradients import Bucket, Gradients
from gradwire.torch._compare.logical_ranks import LogicalRanks
from gradwire.torch._config.options import Options
from gradwire.torch._config.spec import Spec
from gradwire.torch._layout import dtype_name
from gradwire.torch._session.routes.buckets import Buckets
from gradwire.torch.reference import gloo_sum


class Traffic(NamedTuple):
    """The bytes of a step, as means over the ranks."""

    sent: float  #: with headers, once for each receiver
    message: float  #: of a rank's own compressed gradient, once


class Dense:
    """Plain DDP on Gloo, after any cast. Subclasses run the other specs."""

    def __init__(self, spec: Spec, ranks: int) -> None:
        self.spec, self.ranks = spec, ranks
        self.step = 0
        self.takes_early = False  #: After ``take``, it no longer needs a rank's rows.
        self.coding_errors: dict[int, float] = {}  #: of an autoencoder, by step
        self.decode_s = 0.0  #: of all steps, as the mean over the ranks

    def take(self, rank: int, gradients: Gradients, idle: set[str]) -> None:
        """Take a rank's gradients before ``average``. idle: the parameters that it has not used."""

    def average(self, gradients: Gradients) -> Traffic:
        """Leave the means in the first row of each bucket."""
        parts = [self._average(bucket) for bucket in gradients.buckets]
        self.step += 1
        return Traffic(*map(sum, zip(*parts, strict=True)))

    def close(self) -> None:
        """Leave no hooks or threads behind."""

    def ring_bytes(self, size: float) -> float:
        """Return what a rank sends in a ring all-reduce."""
        return size * 2 * (self.ranks - 1) / self.ranks

    def _average(self, bucket: Bucket) -> Traffic:
        wire = self._wire(bucket).mul_(1.0 / self.ranks)
        bucket.rows[0] = gloo_sum(wire.unbind())
        return Traffic(self.ring_bytes(wire[0].nbytes), wire[0].nbytes)

    def _wire(self, bucket: Bucket) -> torch.Tensor:
        is_cast = self.spec.cast and bucket.rows.element_size() > 2
        return bucket.rows.to(getattr(torch, str(self.spec.cast))) if is_cast else bucket.rows


class Lossless(Dense):
    def __init__(self, spec: Spec, ranks: int) -> None:
        super().__init__(spec, ranks)
        order = "rank" if spec.is_lossy else "gloo"
        self._options = Options(spec, order, "auto", None, threads=1, given=(spec,))
        self._ranks = LogicalRanks(range(ranks))
        self._buckets = [Buckets(self._options, rank) for rank in self._ranks.members]

    def close(self) -> None:
        self._ranks.close()

    def _average(self, bucket: Bucket) -> Traffic:
        wire = self._wire(bucket)
        layout = bucket.layout._replace(dtype=dtype_name(wire.dtype), names=())
        pairs = zip(self._buckets, wire.view(torch.uint8).numpy(), strict=True)
        sent, stats = self._run(
            [b.exchange(layout, x, self.step, self.spec, True) for b, x in pairs]
        )
        bucket.rows[0] = wire[0]
        coded, plain = (sum(s["to_owners"][key] for s in stats) for key in ("payload", "original"))
        return Traffic(sent, wire[0].nbytes * coded / max(plain, 1))

    def _run(
        self, exchanges: Sequence[_core.Exchange], after_turn: Callable[[int], None] | None = None
    ) -> tuple[float, list[dict[str, Any]]]:
        """Return the mean bytes that a rank has sent, and each one's statistics."""
        run_together(exchanges, after_turn)
        if errors := [error for exchange in exchanges if (error := exchange.error())]:
            raise ArgumentError(errors[0][2])
        stats: list[Any] = [exchange.stats() for exchange in exchanges]
        self.decode_s += sum(own["decode_s"] for own in stats) / self.ranks
        phases = [own[phase] for own in stats for phase in ("to_owners", "from_owners")]
        return sum(phase["payload"] + phase["header"] for phase in phases) / self.ranks, stats


class Quantized(Dense):
    """``blockwise``, by default with one rank on each node."""

    def __init__(self, spec: Spec, ranks: int, nodes: Sequence[int] = ()) -> None:
        super().__init__(spec, ranks)
        self.nodes = nodes or range(ranks)
        self._ranks = LogicalRanks(self.nodes)
        self._reducers = [
            Blockwise(spec.bits, r.rank, r.nodes, r.all_to_all) for r in self._ranks.members
        ]

    def close(self) -> None:
        self._ranks.close()

    def _average(self, bucket: Bucket) -> Traffic:
        (layout, rows), seed = bucket, (self.step, 0)
        if rows.dtype == torch.float64:
            return super()._average(bucket)
        options: Any = {"sizes": list(map(math.prod, layout.shapes)), "names": layout.names}
        sent = self._on_all(partial(Blockwise.all_reduce, seed=seed, average=True, **options), rows)
        return Traffic(sent, sent / self.ring_bytes(1))

    def _on_all(
        self, call: Callable[[Blockwise, torch.Tensor], object], rows: torch.Tensor
    ) -> float:
        """Call it on each rank with its row. Return the mean bytes that a rank has sent."""
        return self._ranks.run(lambda r: call(self._reducers[r.rank], rows[r.rank])) / self.ranks
