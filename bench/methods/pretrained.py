"""Fine-tune DistilGPT2 with lossy methods, and test what costs top-k its accuracy.

See docs/benchmarks/accuracy.md. It takes about two CPU hours, and resumes.
"""

from __future__ import annotations

import argparse
import statistics
import time
from pathlib import Path

import torch
from gradwire import _core

from bench.common import machine
from bench.common.tables import markdown_table
from bench.methods import study
from bench.methods.distilgpt2 import EMBEDDING, DistilGpt2
from bench.methods.ranks import Gradwire
from bench.methods.results import FOLDER, Results
from bench.methods.train import Job, Result, Training

_USUAL, _FAST, _UNCLIPPED = "1e-4, clipped", "4e-4, clipped", "1e-4, not clipped"
_TASKS = {_USUAL: DistilGpt2(), _FAST: DistilGpt2(4e-4), _UNCLIPPED: DistilGpt2(max_norm=None)}
_RANKS, _SHORT = 2, 100
_DENSE_EMBEDDING = f"topk\nlossless\t{EMBEDDING}"
_SPECS = {
    (_USUAL, DistilGpt2.steps): [
        "dense",
        "powersgd",
        "qsgd",
        "topk",
        "dgc",
        "powersgd(matrix_rank=1,defaults=tuned)",
        "dgc(keep=0.002,warmup=0,defaults=tuned)",
    ],
    (_FAST, DistilGpt2.steps): ["dense", "dgc(warmup=0)"],
    (_USUAL, _SHORT): ["dense", "powersgd", "qsgd", "topk", _DENSE_EMBEDDING],
    (_UNCLIPPED, _SHORT): ["dense", "topk"],
    (_FAST, _SHORT): ["dense", "topk"],
}
_LEGEND = (
    "Kept is the share of dense training's fall in test loss. Distance is from the pretrained "
    "weights, relative to dense training. The reduction in bytes covers the whole run. See "
    "[the method](../../../docs/benchmarks/accuracy.md#fine-tuning-distilgpt2).\n"
)


def jobs() -> list[Job]:
    return [
        Job(task, spec, 0, steps, _RANKS)
        for (task, steps), specs in _SPECS.items()
        for spec in specs
    ]


def run(job: Job) -> Result:
    task = _TASKS[job.task]
    training = Training(task, job)
    replica, sent = training.replicas[0], training.sent
    start, scores = replica.weights.clone(), {}
    if job.spec == "dense":
        scores["initial_loss"] = task.score(replica.model, "test")
    began = time.process_time()
    if not all(training.step() for _ in range(job.steps)):
        raise RuntimeError(f"{job} has diverged")
    cpu_s = time.process_time() - began
    scores |= task.evaluate(replica.model, "test")
    scores["distance"] = float(start.sub_(replica.weights).norm(dtype=torch.float64))
    # Clipping would cut the residual by another factor than the gradients before it.
    if isinstance(training.reducer, Gradwire) and not task.max_norm:
        replica.step(_residual(training.reducer), task.learning_rate / 2, training.reducer.delays)
        scores["flushed_loss"] = task.score(replica.model, "test")
    return Result(
        scores={name: round(score, 4) for name, score in scores.items()},
        dense_bytes=training.reducer.dense_bytes,
        mean_bytes=round(statistics.fmean(sent)),
        steady_bytes=round(statistics.fmean(sent[-len(sent) // 4 :])),
        cpu_s=round(cpu_s, 2),
        curve=[],
    )


def _residual(reducer: Gradwire) -> torch.Tensor:
    """The mean over the ranks of all that they have not sent."""
    mean = torch.zeros(sum(reducer.sizes))
    for name, part in zip(reducer.shapes, mean.split(reducer.sizes), strict=True):
        for state in reducer.states:
            if (own := state.writable_array(name, _core.LossyArray.residual)).size:
                part.add_(torch.from_numpy(own), alpha=1 / reducer.ranks)
    return mean


def report(results: Results) -> str:
    parts = ["# Fine-tuning DistilGPT2\n", machine.markdown(results.about), _LEGEND]
    for task, steps in _SPECS:
        if rows := {spec: row.runs[0] for spec, row in results.rows(task, steps).items()}:
            first = rows["dense"].scores["initial_loss"]
            parts += [f"## {steps} steps from a loss of {first:.3f}, rate {task}\n", _table(rows)]
    return "\n".join(parts)


def _table(rows: dict[str, Result]) -> str:
    dense, lines = rows["dense"].scores, []

    def loss_cells(loss: float) -> list[str]:
        kept = (dense["initial_loss"] - loss) / (dense["initial_loss"] - dense["loss"])
        return [f"{loss:.3f}", f"{kept:.1%}"]

    for spec, result in rows.items():
        label = "`topk`, embedding lossless" if spec == _DENSE_EMBEDDING else f"`{spec}`"
        sizes = (result.mean_bytes, result.steady_bytes)
        lines.append(
            [
                label,
                *loss_cells(result.scores["loss"]),
                f"{result.scores['distance'] / dense['distance']:.2f}",
                *(f"{result.dense_bytes / size:,.1f}" for size in sizes),
            ]
        )
        if flushed := result.scores.get("flushed_loss"):
            lines.append([f"{label}, then its residual", *loss_cells(flushed), "", "", ""])
    heading = ["Spec", "Test loss", "Kept", "Distance", "Reduction", "In the last quarter"]
    return markdown_table(heading, lines)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", type=Path, default=FOLDER, help="resumes the runs found there")
    parser.add_argument("--processes", type=int, choices=range(1, 17), default=1, metavar="N")
    parser.add_argument("--report-only", action="store_true", help="regenerate the tables")
    args = parser.parse_args()
    study.set_up_process()
    results = Results(args.output / "pretrained.json")
    if not args.report_only:
        study.run_missing(jobs(), results, args.processes, run)
    if not results.runs:
        parser.error(f"{results.path} is missing")
    results.path.with_suffix(".md").write_text(text := report(results))
    print(text)


if __name__ == "__main__":
    main()
