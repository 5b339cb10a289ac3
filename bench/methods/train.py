"""One run of the study, in the loop of ``gradwire.torch.compare``."""

from __future__ import annotations

import contextlib
import copy
import inspect
import itertools
import math
import statistics
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import torch
from gradwire.torch._compare import averaging, training
from gradwire.torch._compare.lossy import Lossy
from gradwire.torch._compare.replica import Replica
from gradwire.torch._compare.runs import method_for, replica_count
from gradwire.torch._config.spec import parse_spec
from torch.overrides import TorchFunctionMode

from bench.methods.baselines import TorchFp16, TorchPowerSgd
from bench.methods.blockwise import LAYOUTS, Sharded
from bench.methods.finetuning import SubjectBert
from bench.methods.lgc_controls import CONTROLS, LgcControl
from bench.methods.long.tasks import ConvergedCnn, PlateauLstm, PretrainingGpt, WordLstm
from bench.methods.papers import PaperDgc, PaperLgc
from bench.methods.ranks import Dense, DenseShortMomentum
from testbed.tasks import ConstantRateCnn, DictionaryGpt, FashionCnn, Task, WideGpt


class MuonGpt(DictionaryGpt):
    """Muon trains the matrices of the blocks, at the size of AdamW's steps, and AdamW the rest."""

    title = "GPT under Muon"


class _Widening(TorchFunctionMode):  # type: ignore[misc]
    """Multiplies bfloat16 matrices in float32 and rounds the result, as a GPU does.

    A CPU without bfloat16 instructions would otherwise spend most of a run in Muon.
    """

    def __torch_function__(self, call: Any, _: object, args: Any = (), kwargs: Any = None) -> Any:
        if call.__name__ in ("matmul", "addmm") and args[0].dtype == torch.bfloat16:
            return call(*(matrix.float() for matrix in args), **(kwargs or {})).bfloat16()
        return call(*args, **(kwargs or {}))


class _Muon(torch.optim.Muon):  # type: ignore[misc]
    def step(self) -> None:
        with _Widening(), torch.no_grad():
            inspect.unwrap(torch.optim.Muon.step)(self)  # This step has run the hooks already.


TASKS: dict[str, Task] = {
    "cnn": FashionCnn(),
    "cnn_constant": ConstantRateCnn(),
    "gpt": DictionaryGpt(),
    "gpt_muon": MuonGpt(),
    "gpt_wide": WideGpt(),
    "bert": SubjectBert(),
    "cnn_long": ConvergedCnn(),
    "lstm_long": WordLstm(),
    "lstm_plateau": PlateauLstm(),
    "gpt_long": PretrainingGpt(),
}
_DIVERGED = 1e12  # No element of a usable gradient is that large.
_BASELINES: dict[str, type[Dense]] = {
    "dense": Dense,
    "dense_short_momentum": DenseShortMomentum,
    "torch_fp16": TorchFp16,
    "torch_powersgd": TorchPowerSgd,
    "paper_dgc": PaperDgc,
}


@dataclass(frozen=True)
class Job:
    task: str
    spec: str
    seed: int
    steps: int
    ranks: int = 4
    has_curve: bool = False
    tunes: bool = False  #: score on the validation split, not the test split
    rate: float | None = None  #: It replaces the task's learning rate, and both splits are scored.


@dataclass
class Result:
    scores: dict[str, float]  #: accuracy and loss; empty if the run diverged
    dense_bytes: float  #: per rank and step, like the next two
    mean_bytes: float
    steady_bytes: float  #: in the second half of the run, which follows any warm-up
    cpu_s: float  #: of all ranks, without evaluation
    curve: list[tuple[int, float, float]]  #: steps, validation score, bytes so far
    warnings: list[str] = field(default_factory=list)  #: of the outcome check


def make_replica(task: Task, seed: int) -> Replica:
    model = task.model(seed)
    named = {name: p for name, p in model.named_parameters() if p.requires_grad}
    has_muon = isinstance(task, MuonGpt)
    hidden = [
        named.pop(n) for n, p in [*named.items()] if has_muon and "blocks." in n and p.dim() == 2
    ]
    muon = [_Muon(hidden, weight_decay=0.01, adjust_lr_fn="match_rms_adamw")] if hidden else []
    return Replica(model, [task.optimizer(named.values()), *muon])


def make_method(spec: str, replicas: list[Replica], ranks: int) -> averaging.Dense:
    """Given one replica, it adds those that the spec needs."""
    name, _, details = spec.partition(":")
    if name == "paper_lgc":
        return PaperLgc(replicas[0], ranks, details)
    if name in CONTROLS:
        return LgcControl(replicas[0], ranks, details, name)
    if name in LAYOUTS:
        return Sharded(name, details, ranks)
    if spec in _BASELINES:
        return _BASELINES[spec](replicas[0], ranks)
    parsed = parse_spec(spec)
    replicas += [copy.deepcopy(replicas[0]) for _ in range(1, replica_count(parsed, ranks))]
    return method_for(parsed, ranks, replicas, set())


class Training(training.Training):
    """The model is one bucket, and the task computes all ranks' gradients at once."""

    def __init__(self, task: Task, job: Job) -> None:
        self._task, self._job = task, job
        replicas = [make_replica(task, job.seed)]
        method, max_norm = make_method(job.spec, replicas, job.ranks), task.max_norm
        if isinstance(method, PaperDgc) and max_norm:  # Its mean is a velocity.
            max_norm /= 1 - method.momentum
        super().__init__(replicas, method, task.loss, job.seed, max_norm)
        self.model = replicas[0].model
        self.dense_bytes = method.ring_bytes(self.gradients.nbytes)

    @property
    def sent(self) -> list[float]:
        return [traffic.sent for traffic in self.traffic]

    def steps(self) -> Iterator[int]:
        batches = self._task.batches(self._job.seed, self._job.ranks)
        with contextlib.closing(self.method):
            yield from self.run(itertools.islice(batches, self._job.steps))

    def _backward(self, batches: Sequence[Any]) -> float:
        ((_, rows),) = self.gradients.buckets
        for rank, replica in enumerate(self.replicas):
            own = slice(rank, None, len(self.replicas))
            self._task.gradients(replica.model, list(batches[own]), rows[own])
            for optimizer in replica.optimizers:
                optimizer.param_groups[0]["lr"] = self._task.rate_at(
                    len(self.losses), self._job.steps
                )
        self.has_diverged = not self.gradients.are_below(_DIVERGED)
        return 0.0  # The tasks do not compute their training loss.


def run(job: Job) -> Result:
    task = TASKS[job.task]
    _ = task.data  # loaded outside the timed steps
    task = copy.copy(task)
    task.learning_rate = job.rate or task.learning_rate
    if "clip=" in job.spec:  # DGC clips each rank's gradient in place of the mean.
        task.max_norm = None
    own = Training(task, job)
    model, method, scores, cpu_s, curve = own.model, own.method, {"loss": math.nan}, 0.0, []
    start = time.process_time()
    for step in own.steps():
        cpu_s += time.process_time() - start
        if job.has_curve and step % task.curve_every == 0:
            so_far = task.score(model, "validation", task.curve_examples)
            curve.append((step, round(so_far, 4), sum(own.sent)))
            if not task.goes_on_after(so_far):
                break
        start = time.process_time()
    sent, outcome = own.sent, method.reducers[0].outcome if isinstance(method, Lossy) else None
    if not own.has_diverged:
        scores = task.evaluate(model, "validation" if job.tunes else "test")
        if method.coding_errors:
            scores["coding_error"] = statistics.fmean(method.coding_errors.values())
        if job.rate:
            scores |= {f"validation_{k}": v for k, v in task.evaluate(model, "validation").items()}
    return Result(
        scores={k: round(v, 4) for k, v in scores.items() if math.isfinite(scores["loss"])},
        dense_bytes=own.dense_bytes,
        mean_bytes=round(statistics.fmean(sent)),
        steady_bytes=round(statistics.fmean(sent[len(sent) // 2 :])),
        cpu_s=round(cpu_s, 2),
        curve=curve,
        warnings=list(outcome.warnings) if outcome else [],
    )
