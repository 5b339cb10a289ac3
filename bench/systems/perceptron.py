"""Trains a multi-layer perceptron on Fashion-MNIST."""

from __future__ import annotations

from functools import cache
from itertools import pairwise
from typing import Any

import torch
from torch import nn

from testbed.datasets import fashion_mnist

BATCH = 512  # of all ranks together

data = cache(fashion_mnist)


def perceptron(*hidden: int, seed: int) -> Any:
    """Return a classifier with these hidden widths."""
    torch.manual_seed(seed)
    layers = [nn.Flatten()]
    for inputs, outputs in pairwise([784, *hidden, 10]):
        layers += [nn.Linear(inputs, outputs), nn.ReLU()]
    return nn.Sequential(*layers[:-1])


def sgd(model: Any) -> Any:
    """Return the optimizer of all runs."""
    return torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)


def train(model: Any, optimizer: Any, epochs: int, rank: int = 0, world: int = 1) -> int:
    """Train on a rank's fixed shard with a cosine schedule; return the number of steps."""
    images, labels = (tensor[rank::world] for tensor in data("train"))
    steps = len(data("train")[1]) // BATCH
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, epochs * steps)
    for _ in range(epochs):
        for batch in torch.randperm(len(labels)).split(BATCH // world)[:steps]:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(images[batch]), labels[batch]).backward()
            optimizer.step()
            schedule.step()
    return epochs * steps


def accuracy(model: Any) -> float:
    """Return the test accuracy in percent."""
    images, labels = data("test")
    with torch.no_grad():
        return 100 * float((model(images).argmax(1) == labels).float().mean())
