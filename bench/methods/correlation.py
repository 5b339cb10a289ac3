"""Measure LGC's premise: the cosine between the ranks' gradients in dense training of the CNN."""

from __future__ import annotations

import argparse
import itertools
import statistics

import torch
from torch.nn import functional

from testbed.tasks import FashionCnn, Task


def mean_cosine(task: Task, seed: int, ranks: int = 4) -> float:
    """Return the mean over all steps and all pairs of ranks."""
    model = task.model(seed)
    parameters = list(model.parameters())
    optimizer, sizes = task.optimizer(parameters), [p.numel() for p in parameters]
    gradients, cosines = torch.empty(ranks, sum(sizes)), []
    for step, batches in enumerate(itertools.islice(task.batches(seed, ranks), task.steps)):
        task.gradients(model, batches, gradients)
        pairs = itertools.combinations(functional.normalize(gradients), 2)
        cosines += [float(first @ second) for first, second in pairs]
        for parameter, mean in zip(parameters, gradients.mean(0).split(sizes), strict=True):
            parameter.grad = mean.view_as(parameter)
        optimizer.param_groups[0]["lr"] = task.rate_at(step, task.steps)
        optimizer.step()
    return statistics.fmean(cosines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=0)
    print(f"mean cosine: {mean_cosine(FashionCnn(), parser.parse_args().seed):.2f}")


if __name__ == "__main__":
    main()
