"""Accuracy, bytes and replica drift of specs in DDP on Gloo ranks."""

from __future__ import annotations

import argparse
import tempfile
from typing import Any

import gradwire.torch
import torch
import torch.distributed as dist
from torch.nn.functional import cross_entropy

from bench.systems import perceptron
from testbed.datasets import english_text
from testbed.models import Gpt

SPECS = [
    "none",
    "topk(keep=0.01,defaults=plain)",
    "topk(keep=0.012,defaults=plain)",
    "topk(keep=0.016,defaults=plain)",
    "probcomp(keep=0.01,defaults=plain)",
    "probcomp(keep=0.01,feedback=true,defaults=plain)",
    "lgreco(method=topk(defaults=plain))",
    *(f"sgc(threshold={threshold})" for threshold in (1, 0.5, 0.2, 0, -1)),
]
WORLD, EPOCHS, TEXT_STEPS, LENGTH = 2, 2, 300, 32


def train_text(model: Any, optimizer: Any, rank: int) -> float:
    """Return the held-out loss in nats per byte."""
    rows = torch.tensor(list(english_text(2**18))).unfold(0, LENGTH + 1, LENGTH)
    rows = rows[torch.randperm(len(rows))]
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, TEXT_STEPS)
    for batch in rows[rank::WORLD].split(8)[:TEXT_STEPS]:
        optimizer.zero_grad()
        cross_entropy(model(batch[:, :-1]).flatten(0, 1), batch[:, 1:].flatten()).backward()
        optimizer.step()
        schedule.step()
    with torch.no_grad():
        return float(cross_entropy(model.module(rows[-512:, :-1]).mT, rows[-512:, 1:]))


def run(rank: int, task: str, spec: str, seed: int) -> list[float]:
    """Return rank 0's score, its kB per step and its largest relative distance from the mean."""
    torch.manual_seed(seed)
    module = (
        Gpt(48, 1, 2, LENGTH, tied=False)
        if task == "text"
        else perceptron.perceptron(64, 64, seed=seed)
    )
    model = torch.nn.parallel.DistributedDataParallel(module)
    state = gradwire.torch.attach(model, spec)
    optimizer = (
        torch.optim.Adam(model.parameters(), 2e-3) if task == "text" else perceptron.sgd(model)
    )
    drifts = []

    def note_drift(*_: Any) -> None:
        if state.stats().steps % 7 == 0:  # out of phase with sgc's intervals
            own = torch.nn.utils.parameters_to_vector(model.parameters()).detach()
            dist.all_reduce(mean := own / WORLD)
            drifts.append(float((own - mean).norm() / mean.norm()))

    optimizer.register_step_post_hook(note_drift)
    if task == "text":
        score = train_text(model, optimizer, rank)
    else:
        perceptron.train(model, optimizer, EPOCHS, rank, WORLD)
        score = perceptron.accuracy(module)
    stats = state.stats()
    state.close()
    return [score, (stats.sent_bytes + stats.plain_bytes) / stats.steps / 1e3, max(drifts)]


def work(rank: int, folder: str, options: argparse.Namespace) -> None:
    """Run all specs on one rank."""
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=WORLD)
    for spec in options.specs:
        runs = torch.tensor([run(rank, options.task, spec, seed) for seed in range(options.seeds)])
        score, size, drift = runs.mean(0).tolist()
        if rank == 0:
            print(f"| `{spec}` | {score:.2f} | {size:.1f} | {drift:.1%} |", flush=True)
    dist.barrier()


def main() -> None:
    """Print one table row per spec."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("task", choices=["fashion", "text"])
    parser.add_argument("specs", nargs="*", default=SPECS)
    parser.add_argument("--seeds", type=int, default=1)
    options = parser.parse_args()
    torch.set_num_threads(1)
    print("| Spec | Accuracy or loss | kB per step | Drift |", flush=True)
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.start_processes(work, (folder, options), WORLD, start_method="fork")


if __name__ == "__main__":
    main()
