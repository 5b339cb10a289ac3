"""One training run of the study."""

from __future__ import annotations

import copy
import math
import statistics
import time
from dataclasses import dataclass, field
from typing import Any

import torch
from gradwire.torch._loop.delay import restore_groups, split_groups
from torch.overrides import TorchFunctionMode

from bench.methods.baselines import TorchFp16, TorchPowerSgd
from bench.methods.blockwise import LAYOUTS, Sharded
from bench.methods.finetuning import SubjectBert
from bench.methods.lgc_controls import CONTROLS, LgcControl
from bench.methods.long.tasks import ConvergedCnn, PlateauLstm, PretrainingGpt, WordLstm
from bench.methods.papers import PaperDgc, PaperLgc
from bench.methods.ranks import CheckedOutcome, Dense, DenseShortMomentum, Gradwire, Shapes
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
_BASELINES: dict[str, type[Dense]] = {
    "dense": Dense,
    "dense_short_momentum": DenseShortMomentum,
    "torch_fp16": TorchFp16,
    "torch_powersgd": TorchPowerSgd,
    "paper_dgc": PaperDgc,
}
_DIVERGED_NORM = 1e12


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


class Replica:
    """A model whose trainable parameters are views of one vector, and its optimizer."""

    def __init__(self, task: Task, seed: int) -> None:
        self.model = task.model(seed)
        named = {name: p for name, p in self.model.named_parameters() if p.requires_grad}
        self.shapes: Shapes = {name: tuple(p.shape) for name, p in named.items()}
        self.weights = torch.nn.utils.parameters_to_vector(named.values()).detach()
        torch.nn.utils.vector_to_parameters(self.weights, named.values())
        has_muon = isinstance(task, MuonGpt)
        hidden = {n: p for n, p in named.items() if has_muon and "blocks." in n and p.dim() == 2}
        self.optimizer = task.optimizer([p for name, p in named.items() if name not in hidden])
        options = {"weight_decay": 0.01, "adjust_lr_fn": "match_rms_adamw"}
        self._muon = torch.optim.Muon(hidden.values(), **options) if hidden else None
        self._named, self.max_norm = named, task.max_norm
        self.clipping_factor = 1.0  #: of the last step

    def step(self, gradient: torch.Tensor, rate: float, delays: dict[str, float]) -> None:
        parameters = self._named.values()
        for p, part in zip(
            parameters, gradient.split([p.numel() for p in parameters]), strict=True
        ):
            p.grad = part.view_as(p)
        if self.max_norm:
            norm = float(torch.nn.utils.clip_grad_norm_(parameters, self.max_norm))
            self.clipping_factor = self.max_norm / max(self.max_norm, norm)
        self.optimizer.param_groups[0]["lr"] = rate
        split_groups(
            self.optimizer, {self._named[name]: steps for name, steps in delays.items()}, {}
        )
        # Without PyTorch's hooks, through which a real DDP hook in this process would interfere.
        type(self.optimizer).step.__wrapped__(self.optimizer)
        restore_groups(self.optimizer)
        if self._muon is not None:
            self._muon.param_groups[0]["lr"] = rate
            with _Widening():
                type(self._muon).step.__wrapped__(self._muon)


def make_reducer(spec: str, shapes: Shapes, ranks: int) -> Dense:
    name, _, details = spec.partition(":")
    if name == "paper_lgc":
        return PaperLgc(shapes, ranks, details)
    if name in CONTROLS:
        return LgcControl(shapes, ranks, details, name)
    if name in LAYOUTS:
        return Sharded(shapes, ranks, spec)
    return _BASELINES[spec](shapes, ranks) if spec in _BASELINES else Gradwire(shapes, ranks, spec)


class Training:
    """Ranks share one replica, unless the method lets them drift apart."""

    def __init__(self, task: Task, job: Job) -> None:
        self._task, self._steps = task, job.steps
        self.replicas = [first := Replica(task, job.seed)]
        self.reducer = make_reducer(job.spec, first.shapes, job.ranks)
        if self.reducer.resync_interval:
            self.replicas += [Replica(task, job.seed) for _ in range(1, job.ranks)]
        self._momentum = first.optimizer.defaults.get("momentum", 0.0)
        if self.reducer.has_momentum:
            first.optimizer.param_groups[0]["momentum"] = 0
            # These ranks keep the velocity, which the hook gives the size of a gradient.
            first.max_norm = first.max_norm and first.max_norm / (1 - self._momentum)
        self._batches = task.batches(job.seed, job.ranks)
        self.gradients = torch.empty(job.ranks, len(first.weights))
        self.sent: list[float] = []
        self.outcome: CheckedOutcome | None = None
        if isinstance(self.reducer, Gradwire):
            self.outcome = self.reducer.outcome = CheckedOutcome(self.reducer, first.optimizer)

    def step(self) -> bool:
        """Return False if the run has diverged."""
        step, batches = len(self.sent), next(self._batches)
        for rank, replica in enumerate(self.replicas):
            own = slice(rank, None, len(self.replicas))
            self._task.gradients(replica.model, batches[own], self.gradients[own])
        if not self.gradients.norm() < _DIVERGED_NORM:
            return False
        if self.outcome:
            self.outcome.begin_step()
        self.sent.append(self.reducer.reduce(self.gradients, self._momentum))
        if (interval := self.reducer.resync_interval) and (step + 1) % interval == 0:
            mean = sum(replica.weights for replica in self.replicas) / len(self.replicas)
            for replica in self.replicas:
                replica.weights.copy_(mean)
            self.sent[-1] += self.reducer.dense_bytes
        for replica, gradient in zip(self.replicas, self.gradients, strict=False):
            replica.step(gradient, self._task.rate_at(step, self._steps), self.reducer.delays)
        if self.outcome:
            self.outcome.end_step(self.replicas[0].clipping_factor)
        return True


def run(job: Job) -> Result:
    task = TASKS[job.task]
    _ = task.data  # loaded outside the timed steps
    task = copy.copy(task)
    task.learning_rate = job.rate or task.learning_rate
    if "clip=" in job.spec:  # DGC clips each rank's gradient in place of the mean.
        task.max_norm = None
    training = Training(task, job)
    model, sent = training.replicas[0].model, training.sent
    scores, cpu_s, curve = {"loss": math.nan}, 0.0, []
    for step in range(1, job.steps + 1):
        start = time.process_time()
        if has_diverged := not training.step():
            break
        cpu_s += time.process_time() - start
        if job.has_curve and step % task.curve_every == 0:
            so_far = task.score(model, "validation", task.curve_examples)
            curve.append((step, round(so_far, 4), sum(sent)))
            if not task.goes_on_after(so_far):
                break
    if not has_diverged:
        scores = task.evaluate(model, "validation" if job.tunes else "test")
        if isinstance(training.reducer, PaperLgc) and training.reducer.coding_errors:
            scores["coding_error"] = statistics.fmean(training.reducer.coding_errors)
        if job.rate:
            scores |= {f"validation_{k}": v for k, v in task.evaluate(model, "validation").items()}
    return Result(
        scores={k: round(v, 4) for k, v in scores.items() if math.isfinite(scores["loss"])},
        dense_bytes=training.reducer.dense_bytes,
        mean_bytes=round(statistics.fmean(sent)),
        steady_bytes=round(statistics.fmean(sent[len(sent) // 2 :])),
        cpu_s=round(cpu_s, 2),
        curve=curve,
        warnings=training.outcome.warnings if training.outcome else [],
    )
