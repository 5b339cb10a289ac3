"""What ``gradwire.torch.compare`` costs beyond plain training: ResNet-20, 16 ranks, batch 32.

The memory is also measured on a perceptron, whose activations are too small to hide anything.
"""

from __future__ import annotations

import itertools
import multiprocessing
import os
import re
import statistics
import time
from pathlib import Path

import gradwire.torch
import torch
from torch import nn

RANKS, STEPS = 16, 6
SPECS = ["dense", "dgc", "dgc(warmup=0)"]


class _Block(nn.Sequential):  # type: ignore[misc]
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        y, stride = super().forward(x), self[0].stride[0]
        shortcut = nn.functional.pad(x[..., ::stride, ::stride], [0] * 5 + [y.size(1) - x.size(1)])
        return (y + shortcut).relu()


def resnet20() -> nn.Module:
    def layer(a: int, b: int) -> list[nn.Module]:
        return [nn.Conv2d(a, b, 3, 2 if b == 2 * a else 1, 1, bias=False), nn.BatchNorm2d(b)]

    widths = itertools.pairwise([16] * 4 + [32] * 3 + [64] * 3)
    blocks = [_Block(*layer(a, b), nn.ReLU(), *layer(b, b)) for a, b in widths]
    head = nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 10)
    return nn.Sequential(*layer(3, 16), nn.ReLU(), *blocks, *head)


def perceptron() -> nn.Module:
    return nn.Sequential(*(nn.Linear(512, 512) for _ in range(16)))


def perceptron_loss(model: nn.Module, size: int = 32) -> torch.Tensor:
    return model(torch.randn(size, 512)).square().mean()


def loss(model: nn.Module, size: int = 32) -> torch.Tensor:
    return nn.functional.cross_entropy(model(torch.randn(size, 3, 32, 32)), torch.arange(size) % 10)


def sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)


def time_ratios() -> list[float]:
    """A plain pass precedes each rank's. The result is a median of CPU times, for each spec."""
    plain, marks = resnet20(), []

    def timed(model: nn.Module, size: int) -> torch.Tensor:
        began = time.process_time()
        plain.zero_grad()
        loss(plain).backward()
        marks.append((began, time.process_time() - began))
        return loss(model, size)

    gradwire.torch.compare(resnet20, sgd, timed, [32], SPECS, steps=STEPS, ranks=RANKS)
    steps = [
        (own[0][0], sum(s for _, s in own)) for own in itertools.batched(marks, RANKS, strict=True)
    ]
    ratios = [(end - began) / s - 1 for (began, s), (end, _) in itertools.pairwise(steps)]
    return [statistics.median(ratios[k + 1 : k + STEPS - 1]) for k in range(0, len(steps), STEPS)]


def memory(spec: str, is_perceptron: bool = False) -> float:
    """Return the rise of the peak over that of plain training, in gradients per rank."""

    def peak() -> int:
        return 1024 * int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0])

    make, own_loss = (perceptron, perceptron_loss) if is_perceptron else (resnet20, loss)
    gradwire.torch.compare(resnet20, sgd, loss, [2], spec, steps=2, ranks=2)  # loads the code
    optimizer = sgd(model := make())
    for _ in range(2):
        optimizer.zero_grad()
        own_loss(model).backward()
        optimizer.step()
    before, size = peak(), sum(p.nbytes for p in model.parameters())
    del model, optimizer
    gradwire.torch.compare(make, sgd, own_loss, [32], spec, steps=3, ranks=RANKS, progress=False)
    return float((peak() - before) / size / RANKS)


def main() -> None:
    torch.set_num_threads(1)
    ratios = time_ratios()
    os.environ.update(OMP_NUM_THREADS="1")
    with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
        for spec, ratio, size in zip(SPECS, ratios, pool.imap(memory, SPECS), strict=True):
            print(f"{spec}: {ratio:.2f} times {RANKS} plain passes; {size:.2f} gradients per rank")
            size = pool.apply(memory, (spec, True))
            print(f"{spec} on the perceptron: {size:.2f} gradients per rank")


if __name__ == "__main__":
    main()
