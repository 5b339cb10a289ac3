"""Synthetic gradients and weights, for the timed runs and for the predicted bytes."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from gradwire.doctor.job import AUTOCAST, Job, torch_dtype

#: This is the standard deviation of a weight, with which most transformers start.
WEIGHT_SCALE = 0.02
#: Adam moves a weight by about this share of the learning rate.
_UPDATE_SHARE = 0.5
#: The scales of gradients are log-normal with this deviation. Terms of unequal size make a sum
#: longer, and this value gives the lengths of DistilGPT2's sums.
_GRADIENT_SPREAD = 0.5
#: These kinds of job sum the gradients of each micro-batch over the ranks.
REDUCING_EACH_PASS = ("fsdp", "lora", "zero2", "zero3")


def accumulated_passes(job: Job, kind: str) -> int:
    """Return how many micro-batches a rank adds up before it sends their gradient."""
    return 1 if kind in REDUCING_EACH_PASS else job.micro_batches


class Samples:
    """Draws tensors of ``count`` elements."""

    def __init__(self, count: int, seed: int, device: torch.device | str = "cpu") -> None:
        self._count, self._generator = count, torch.Generator(device).manual_seed(seed)

    def normal(self, scale: float = WEIGHT_SCALE) -> Tensor:
        generator = self._generator
        return torch.randn(self._count, generator=generator, device=generator.device).mul_(scale)

    def gradient(self, dtype: str, ranks: int, passes: int) -> Tensor:
        """Return one rank's term of a mean. Frameworks divide by the ranks before NCCL adds."""
        computed, sent = torch_dtype(AUTOCAST.get(dtype, dtype)), torch_dtype(dtype)
        total = torch.zeros(self._count, dtype=sent, device=self._generator.device)
        for _ in range(passes):
            total += self.normal(1 / passes).mul_(self.normal(_GRADIENT_SPREAD).exp_()).to(computed)
        return total.mul_(1 / ranks)

    def weights(self, dtype: str, learning_rate: float) -> Iterator[Tensor]:
        """Yield the weights of consecutive steps, rounded from a master copy in float32."""
        master = self.normal()
        while True:
            yield master.to(torch_dtype(dtype), copy=True)
            if learning_rate:
                master += self.normal(_UPDATE_SHARE * learning_rate)
