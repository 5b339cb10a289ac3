"""The job that the user describes, and its step time under a given cost of communication."""

from __future__ import annotations

import math
from dataclasses import dataclass

import torch

#: Bytes per gradient element.
DTYPES = {"bf16": 2, "fp16": 2, "autocast": 4, "autocast_fp16": 4, "f32": 4}
#: Under autocast, float32 gradients hold values of these types.
AUTOCAST = {"autocast": "bf16", "autocast_fp16": "fp16"}
_TORCH_DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16}
_BUCKET_BYTES = 25 * 2**20  # DDP's default
#: This is typical of a fine-tuning.
LEARNING_RATE = 2e-5
_FORWARD_SHARE = 1 / 3  # a backward pass has twice the matrix products of a forward pass


def torch_dtype(name: str) -> torch.dtype:
    return _TORCH_DTYPES.get(name, torch.float32)


@dataclass(frozen=True)
class Cost:
    """The time of an exchange of gradients, as a linear function of their number."""

    fixed_s: float
    element_s: float

    @classmethod
    def fit(cls, small: tuple[int, float], large: tuple[int, float]) -> Cost:
        """Take two pairs of elements and seconds. Noise must not make either term negative."""
        (few, short_s), (many, long_s) = small, large
        slope = (long_s - short_s) / (many - few) if many > few else math.inf
        element_s = min(slope, long_s / many) if slope > 0 else long_s / many
        return cls(max(long_s - element_s * many, 0.0), element_s)


@dataclass(frozen=True)
class Job:
    parameters: int
    dtype: str
    compute_s: float  #: of a step on one device, without communication
    learning_rate: float = LEARNING_RATE
    micro_batches: int = 1  #: A step accumulates the gradients of so many passes.

    @property
    def bucket(self) -> int:
        return min(_BUCKET_BYTES // DTYPES[self.dtype], self.parameters)

    @property
    def idle_s(self) -> float:
        """From the start of a step until its first bucket is full, in the last pass."""
        backward_share = (1 - _FORWARD_SHARE) * self.bucket / self.parameters
        passes = self.micro_batches - 1 + _FORWARD_SHARE + backward_share
        return passes * self.compute_s / self.micro_batches

    def step_s(self, cost: Cost) -> float:
        """DDP sends a bucket once the backward pass has filled it and the previous one has gone."""
        last_bucket = self.parameters % self.bucket or self.bucket
        return cost.fixed_s + max(
            self.idle_s + cost.element_s * self.parameters,
            self.compute_s + cost.element_s * last_bucket,
        )
