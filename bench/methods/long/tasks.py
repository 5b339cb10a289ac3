"""The tasks of the long runs. Their learning rate is only where the search for the best begins."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable

import torch
from torch import nn
from torch.nn import functional

from testbed import datasets
from testbed.models import Batch, Gpt
from testbed.tasks import DictionaryGpt, FashionCnn, Split, Task, random_splits


class ConvergedCnn(FashionCnn):
    """The CNN for 20 epochs."""

    title = "CNN on Fashion-MNIST"
    steps, curve_every = 7800, 390


class _Lstm(nn.Module):  # type: ignore[misc]
    """Two layers with dropout, and one matrix for the embedding and the output."""

    def __init__(self, words: int, width: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(words, width)
        self.lstm = nn.LSTM(width, width, num_layers=2, batch_first=True)
        nn.init.uniform_(self.embedding.weight, -0.1, 0.1)

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        is_training = torch.is_grad_enabled()
        states, _ = self.lstm(functional.dropout(self.embedding(words), 0.2, is_training))
        states = functional.dropout(states, 0.2, is_training)
        return functional.linear(states, self.embedding.weight)


class WordLstm(Task):
    """A word-level LSTM of 392,192 parameters for 15 epochs, trained by SGD with momentum."""

    title = "LSTM language model"
    steps, global_batch, learning_rate = 6000, 16, 1.0
    metric, max_norm, curve_every = "loss", 1.0, 400
    words, length, epoch_steps, held_out = 1000, 16, 400, 2048

    def _build(self) -> nn.Module:
        return _Lstm(self.words, 128)

    def _load(self) -> dict[Split, Batch]:
        rows = self.epoch_steps * self.global_batch + 2 * self.held_out
        text = re.findall(r"[a-z]+|[.,;]", datasets.english_text().decode().lower())
        text = text[: rows * self.length + 1]
        common = Counter(text).most_common(self.words - 1)
        numbers = {word: number for number, (word, _) in enumerate(common, 1)}
        tokens = torch.tensor([numbers.get(word, 0) for word in text])  # 0 is any rare word.
        windows = tokens.unfold(0, self.length + 1, self.length)
        return random_splits(windows[:, :-1], windows[:, 1:], self.held_out)

    def optimizer(self, parameters: Iterable[torch.Tensor]) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, self.learning_rate, momentum=0.9)


class PretrainingGpt(DictionaryGpt):
    """A byte-level GPT of 2,509,056 parameters, from scratch. It sees no text twice."""

    title = "GPT under AdamW"
    steps, global_batch, learning_rate = 3000, 8, 5e-4
    max_norm, curve_every, curve_examples = 1.0, 150, 256

    def _build(self) -> nn.Module:
        return Gpt(width=256, layers=3, heads=4, length=self.length, tied=False)
