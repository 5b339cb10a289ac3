"""A byte-level GPT, and text for it that needs no download: Python's standard library."""

from __future__ import annotations

import pathlib
import sysconfig
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn import functional

LENGTH = 64  #: bytes that the GPT sees
GPT_EPOCH_STEPS = 40  #: it has no epochs of its own: schedules count in these

_TEXT_BYTES = 4_000_000
_TEST_EVERY = 10
_TEST_WINDOWS = 512


class Batch(NamedTuple):
    """What one rank trains on in a step."""

    inputs: Any
    targets: Any


class _Block(nn.Module):
    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.before_attention, self.before_mlp = nn.LayerNorm(width), nn.LayerNorm(width)
        self.qkv, self.projection = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.up, self.down = nn.Linear(width, 4 * width), nn.Linear(4 * width, width)
        self.heads = heads

    def forward(self, x: Any) -> Any:
        shape = (*x.shape[:2], self.heads, -1)
        parts = self.qkv(self.before_attention(x)).chunk(3, dim=-1)
        q, k, v = (part.reshape(shape).transpose(1, 2) for part in parts)
        y = functional.scaled_dot_product_attention(q, k, v, is_causal=True)
        x = x + self.projection(y.transpose(1, 2).reshape(x.shape))
        return x + self.down(functional.gelu(self.up(self.before_mlp(x))))


class Gpt(nn.Module):
    """A byte-level GPT: (batch, at most `length`) integers to (batch, length, 256) logits."""

    def __init__(
        self,
        width: int = 128,
        layers: int = 4,
        heads: int = 4,
        length: int = LENGTH,
        *,
        tied: bool = True,
    ) -> None:
        super().__init__()
        self.token, self.place = nn.Embedding(256, width), nn.Embedding(length, width)
        self.blocks = nn.ModuleList(_Block(width, heads) for _ in range(layers))
        self.norm = nn.LayerNorm(width)
        self.head = None if tied else nn.Linear(width, 256, bias=False)
        for parameter in self.parameters():
            if parameter.dim() == 2:
                nn.init.normal_(parameter, std=0.02)

    def forward(self, text: Any) -> Any:
        x = self.token(text) + self.place.weight[: text.shape[1]]
        for block in self.blocks:
            x = block(x)
        head = self.token if self.head is None else self.head
        return functional.linear(self.norm(x), head.weight)


def text_parts() -> tuple[Any, Any]:
    """Return the bytes for training and for the test."""
    files = sorted(pathlib.Path(sysconfig.get_paths()["stdlib"]).glob("*.py"))
    parts = []
    for is_test in (False, True):
        chosen = [f for i, f in enumerate(files) if (i % _TEST_EVERY == 0) == is_test]
        data = b"".join(file.read_bytes() for file in chosen)[:_TEXT_BYTES]
        parts.append(torch.frombuffer(bytearray(data), dtype=torch.uint8))
    return parts[0], parts[1]


class Text:
    """A byte GPT on Python's own sources, of which every tenth file is held out."""

    epoch_steps = GPT_EPOCH_STEPS

    def __init__(self, seed: int, ranks: int, rank_batch: int) -> None:
        self._train, self._test = text_parts()
        self._ranks, self._rank_batch, self._seed = ranks, rank_batch, seed
        torch.manual_seed(seed)
        self.model = Gpt()

    def batches(self, epoch: int) -> Iterator[list[Batch]]:
        generator = torch.Generator().manual_seed(1000 * self._seed + epoch)
        for _ in range(self.epoch_steps):
            starts = torch.randint(
                0,
                len(self._train) - LENGTH - 1,
                (self._ranks, self._rank_batch),
                generator=generator,
            )
            yield [_windows(self._train, rank) for rank in starts]

    def loss(self, batch: Batch) -> Any:
        logits = self.model(batch.inputs).flatten(0, 1).float()
        return functional.cross_entropy(logits, batch.targets.flatten())

    @torch.no_grad()
    def test(self) -> dict[str, float]:
        starts = torch.linspace(0, len(self._test) - LENGTH - 1, _TEST_WINDOWS).long()
        parts = [_windows(self._test, part) for part in starts.chunk(8)]
        return {"loss": sum(self.loss(part).item() for part in parts) / len(parts)}


def _windows(text: Any, starts: Any) -> Batch:
    rows = text[starts.unsqueeze(1) + torch.arange(LENGTH + 1)].long()
    return Batch(rows[:, :-1], rows[:, 1:])
