"""Means of outer gradients over a group with one rank per site."""

from __future__ import annotations

from typing import Any

import torch

from gradwire.torch._comm.collectives import Collectives, Pending
from gradwire.torch._comm.layout import Layout
from gradwire.torch._config.names import Names
from gradwire.torch._ddp.lossy import CODED, LossyMeans


class Averaging(Collectives):
    consequence = "DiLoCo was not created"

    def error_feedback(self, names: Names) -> LossyMeans | None:
        return LossyMeans(self.options, self._peers, names) if self.options.spec.is_lossy else None

    def broadcast(self, tensor: Any) -> None:
        self._peers.broadcast(tensor)

    def average(self, buckets: dict[Layout, Any], lossy: LossyMeans | None, step: int) -> None:
        """Replace flat host tensors by their means."""
        if lossy is not None and (error := lossy.begin_step(1.0)) is not None:
            raise error
        for layout, values in buckets.items():
            if lossy is not None and layout.dtype in CODED:
                self._average_lossy(lossy, layout, values, step)
            elif self.options.spec.method:
                self.all_reduce(values, layout.tensors, average=True, owner=layout.bucket)
            else:
                self._peers.all_reduce(values)
                self.averaged(values, average=True)
                self._counters.add_plain(values.nbytes, self._peers.take_wait_s())
        if lossy is not None:
            lossy.end_step(applied=True)

    def _average_lossy(self, lossy: LossyMeans, layout: Layout, values: Any, step: int) -> None:
        lossy.bucket(layout)
        for name in filter(lossy.has_momentum, layout.names):  # that is the outer optimizer's job
            lossy.adjust(name, False, 0.0)

        def begin(pending: Pending) -> None:
            exchange = lossy.exchange(layout, values.view(torch.uint8).numpy(), step)
            self._engine.start(exchange, lambda error: pending.end(exchange, error))

        exchange = self.wait(self._submit(self._engine, begin))
        self._count(exchange, values.nbytes, self.options.labels())
        self.guarded(lambda: self._judge(exchange, f"step {step}"))
