"""Deltas that may be off: bytes, errors and loss of ten versions in a row.

    python -m bench.deltas.errors

In: the byte GPT of 0.83 million parameters of the study of methods, which it trains. Out:
a table of sizes as shares of the dense bytes. Each version is a delta of what was
restored of the one before. Errors are those of restored weights against the exact ones of the same
version, the largest of all ten; the loss is that of the last version, on texts held out.
Assumes: PyTorch.
"""

from __future__ import annotations

from typing import Any

import gradwire
import ml_dtypes
import numpy as np
import torch

from bench.common.tables import markdown_table
from testbed import models

State = dict[str, Any]  #: arrays by name
EPOCHS = 2  #: before the first version, of 40 steps each
FIRST_RATE, RATE = 1e-3, 1e-4
VERSIONS = 10  #: one step apart
ERRORS = [None, *(2.0**-k for k in (16, 14, 12))]  #: None: exact deltas
DTYPES = {"bf16": ml_dtypes.bfloat16, "f32": np.float32}
HEADING = ["weights", "error", "first delta", "mean of ten", "largest error", "loss"]


def train() -> tuple[models.Text, list[State]]:
    """Return the trained model, and its f32 weights before and after each of the last steps."""
    task = models.Text(seed=1, ranks=1, rank_batch=16)
    optimizer = torch.optim.AdamW(task.model.parameters(), lr=FIRST_RATE)

    def step(batch: models.Batch) -> None:
        optimizer.zero_grad()
        task.loss(batch).backward()
        optimizer.step()

    for epoch in range(EPOCHS):
        for (batch,) in task.batches(epoch):
            step(batch)
    optimizer.param_groups[0]["lr"] = RATE
    weights = [weights_of(task.model)]
    for _, (batch,) in zip(range(VERSIONS), task.batches(EPOCHS), strict=False):
        step(batch)
        weights.append(weights_of(task.model))
    return task, weights


def weights_of(model: torch.nn.Module) -> State:
    return {name: x.detach().numpy().copy() for name, x in model.named_parameters()}


def loss_with(task: models.Text, state: State) -> float:
    """The loss on texts held out, with these weights."""
    with torch.no_grad():
        for name, parameter in task.model.named_parameters():
            parameter.copy_(torch.from_numpy(state[name].astype(np.float32)))
    return float(task.test()["loss"])


def largest_error(found: State, exact: State) -> float:
    pairs = ((found[name].astype(np.float64), x.astype(np.float64)) for name, x in exact.items())
    return max(float(np.abs(a - b).max()) for a, b in pairs)


def follow(states: list[State], error: float | None) -> tuple[list[int], float, State]:
    """Bytes of each delta, the largest error of all versions, and what is held in the end."""
    method = "lossless" if error is None else f"delta_dnn(error={error})"
    held, sizes, worst = states[0], [], 0.0
    for state in states[1:]:
        frame = gradwire.compress_batch(state, reference=held, method=method)
        held = gradwire.decompress_batch(frame, reference=held)
        sizes.append(len(frame))
        worst = max(worst, largest_error(held, state))
    if worst > (error or 0):
        raise SystemExit(f"an element is {worst} off, allowed are {error or 0}")
    return sizes, worst, held


def cells(row: dict[str, Any]) -> list[str]:
    error = "exact" if row["error"] is None else f"2^{np.log2(row['error']):.0f}"
    shares = [f"{row[key]:.4f}" for key in ("first", "mean")]
    return [row["dtype"], error, *shares, f"{row['largest_error']:.2e}", f"{row['loss']:.4f}"]


def measure() -> list[dict[str, Any]]:
    task, weights = train()
    rows = []
    for name, dtype in DTYPES.items():
        states = [{key: x.astype(dtype) for key, x in state.items()} for state in weights]
        dense = sum(x.nbytes for x in states[0].values())
        for error in ERRORS:
            sizes, worst, held = follow(states, error)
            row = {"dtype": name, "error": error, "largest_error": worst}
            row |= {"first": sizes[0] / dense, "mean": sum(sizes) / len(sizes) / dense}
            rows.append(row | {"loss": loss_with(task, held)})
    return rows


def main() -> None:
    print(markdown_table(HEADING, list(map(cells, measure()))), end="")


if __name__ == "__main__":
    main()
