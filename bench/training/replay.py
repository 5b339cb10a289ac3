"""Samples of captured tensors, and a module whose backward pass replays them as gradients."""

import json
import math
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

import torch
from safetensors import safe_open

FORWARD_SHARE = 1 / 3  # a backward pass has twice the matrix products of a forward pass


def load_sample(path: Path, elements: int | None) -> list[torch.Tensor]:
    """Return about `elements` elements of a capture (None: all), in parameter order.

    Every shape keeps its share of the model. Evenly spaced tensors of that shape fill the share,
    each reduced to evenly spaced rows where whole tensors would exceed it.
    """
    with safe_open(path, "pt") as file:
        order = (file.metadata() or {}).get("order")
        tensors = [file.get_tensor(name) for name in (json.loads(order) if order else file.keys())]
    share = min(1.0, elements / sum(map(torch.numel, tensors))) if elements else 1.0
    by_shape = defaultdict(list)
    for index, tensor in enumerate(tensors):
        by_shape[tensor.shape].append(index)
    sample = {}
    for shape, indices in by_shape.items():
        count = math.ceil(share * len(indices))
        rows = max(1, round(shape[0] * share * len(indices) / count))
        for i in _evenly_spaced(count, len(indices)):
            sample[indices[i]] = tensors[indices[i]][_evenly_spaced(rows, shape[0])]
    return [sample[index] for index in sorted(sample)]


def _evenly_spaced(count: int, total: int) -> list[int]:
    return [(2 * i + 1) * total // (2 * count) for i in range(count)]


def with_random_signs(gradients: list[torch.Tensor]) -> list[torch.Tensor]:
    """Flip random rows, so that an optimizer sees a different gradient in every step."""
    return [g * (2 * torch.randint(2, (len(g), *[1] * (g.ndim - 1))) - 1) for g in gradients]


def _compute(seconds: float) -> None:
    """The CPU is free while an accelerator works."""
    if seconds:
        time.sleep(seconds)


class _Layer(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, x: torch.Tensor, weight: torch.Tensor, gradient: torch.Tensor, seconds: float
    ) -> torch.Tensor:
        ctx.gradient, ctx.seconds = gradient, seconds
        _compute(FORWARD_SHARE * seconds)
        return x.clone()

    @staticmethod
    def backward(ctx: Any, upstream: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        _compute((1 - FORWARD_SHARE) * ctx.seconds)
        # Autograd adopts a fresh view as .grad; it would copy a tensor that has other references.
        return upstream, ctx.gradient.view_as(ctx.gradient), None, None


class _Block(torch.nn.Module):
    def __init__(self, weights: list[torch.Tensor], element_seconds: float) -> None:
        super().__init__()
        self.weights = torch.nn.ParameterList(weight.clone() for weight in weights)
        self._element_seconds = element_seconds

    def forward(self, x: torch.Tensor, gradients: list[torch.Tensor]) -> torch.Tensor:
        for weight, gradient in zip(self.weights, gradients, strict=True):
            x = _Layer.apply(x, weight, gradient, self._element_seconds * gradient.numel())
        return x


class Replay(torch.nn.Module):
    """`model(gradients).backward()` gives each weight its gradient without computing anything.

    Gradients appear one at a time, from the last weight to the first. The two passes together sleep
    for `compute_ms`, each weight in proportion to its size.
    """

    def __init__(self, weights: list[torch.Tensor], blocks: int = 1, compute_ms: int = 0) -> None:
        super().__init__()
        # Dealing out by size gives blocks of similar size, as a transformer has.
        by_size = sorted(range(len(weights)), key=lambda i: weights[i].numel())
        self._members = [sorted(by_size[i::blocks]) for i in range(min(blocks, len(weights)))]
        element_seconds = compute_ms / 1e3 / sum(map(torch.numel, weights))
        self.blocks = torch.nn.ModuleList(
            _Block([weights[i] for i in members], element_seconds) for members in self._members
        )

    def forward(self, gradients: list[torch.Tensor]) -> torch.Tensor:
        x = torch.zeros((), device=gradients[0].device, requires_grad=True)
        for block, members in zip(self.blocks, self._members, strict=True):
            x = block(x, [gradients[i] for i in members])
        return x
