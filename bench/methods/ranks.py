"""The study's own ways to average, which take the place of a spec in ``gradwire.torch.compare``."""

from __future__ import annotations

import math

import torch
from gradwire.torch._compare import averaging
from gradwire.torch._compare.gradients import Bucket
from gradwire.torch._compare.replica import Replica
from gradwire.torch._config.spec import parse_spec
from gradwire.torch._loop.delay import split_groups


class Dense(averaging.Dense):
    """A plain mean of the whole model in one bucket, and the base of the other baselines."""

    def __init__(self, replica: Replica, ranks: int) -> None:
        super().__init__(parse_spec("none"), ranks)
        self.replica = replica
        self.shapes = [tuple(p.shape) for p in replica.parameters.values()]
        self.sizes = list(map(math.prod, self.shapes))
        self.dense_bytes = self.ring_bytes(4 * sum(self.sizes))

    def reduce(self, gradients: torch.Tensor) -> float:
        """Average the rows, one per rank, into row 0. Return the mean bytes that a rank sent."""
        gradients[0] = gradients.mean(0)
        return self.dense_bytes

    def _average(self, bucket: Bucket) -> averaging.Traffic:
        return averaging.Traffic(self.reduce(bucket.rows), math.nan)


class DenseShortMomentum(Dense):
    """A control: no compression, but the optimizer compensates a delay of 8 steps."""

    def reduce(self, gradients: torch.Tensor) -> float:
        delays = {p: 8.0 for p in self.replica.parameters.values() if p.dim() > 1}
        split_groups(self.replica.optimizers[0], delays, {})  # The optimizer's step undoes it.
        return super().reduce(gradients)
