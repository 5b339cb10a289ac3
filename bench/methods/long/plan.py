"""Which specs run on each task, and how each finds its best learning rate."""

from __future__ import annotations

import math

from bench.methods import rates, study
from bench.methods.results import Results
from bench.methods.train import TASKS, Job, Result

#: The published DGC warms up for one epoch. As in its authors' code, the CNN's biases are dense.
#: Those of so small an LSTM would be most of its bytes, so they are sparsified too.
SPECS = {
    "cnn_long": ["dense", "dgc(keep=0.001,warmup=390,defaults=plain)", "dgc"],
    "lstm_long": [
        "dense",
        "dgc(keep=0.001,warmup=400,clip=1,dense_vectors=false,defaults=plain)",
        "dgc(clip=1)",
    ],
    "lstm_plateau": [
        "dense",
        "dgc(keep=0.001,warmup=400,momentum=0,clip=0.25,dense_vectors=false,defaults=plain)",
    ],
    "gpt_long": ["dense", "dgc", "powersgd", "qsgd"],
}
SEEDS = {task: (0,) if task == "gpt_long" else (0, 1, 2) for task in SPECS}


def error(task: str, result: Result) -> float:
    """The validation score that chooses the learning rate; lower is better."""
    if not result.scores:
        return math.inf
    if TASKS[task].metric == "accuracy":
        return 100 - result.scores["validation_accuracy"]
    return result.scores["validation_loss"]


def job(task: str, spec: str, rate: float | None, seed: int) -> Job:
    return Job(task, spec, seed, TASKS[task].steps, has_curve=True, rate=rate)


def run_spec(results: Results, task: str, spec: str, first_rate: float) -> float:
    """Search the best rate with the first seed, run the other seeds at it, and return it."""

    def error_at(rate: float) -> float:
        study.run_missing([first := job(task, spec, rate, SEEDS[task][0])], results)
        return error(task, results.runs[first])

    best = rates.search(first_rate, error_at)
    study.run_missing([job(task, spec, best, seed) for seed in SEEDS[task]], results)
    return best


def run_task(results: Results, task: str) -> None:
    """Every method's search begins at the best rate of dense training, which users will try."""
    dense, *methods = SPECS[task]
    rate = run_spec(results, task, dense, TASKS[task].learning_rate)
    for spec in methods:
        run_spec(results, task, spec, rate)
