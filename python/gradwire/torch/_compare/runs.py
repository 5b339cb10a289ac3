"""``compare``: checks the arguments, and makes a run for each spec and seed."""

from __future__ import annotations

import contextlib
import inspect
import itertools
import math
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from numbers import Integral, Real
from typing import Any

import torch

from gradwire import _core
from gradwire.errors import ArgumentError
from gradwire.torch._compare.averaging import Dense, Lossless, Quantized
from gradwire.torch._compare.batches import Batches
from gradwire.torch._compare.lossy import Lossy
from gradwire.torch._compare.randomness import Generators
from gradwire.torch._compare.replica import Replica, Replicas
from gradwire.torch._compare.table import Comparison, ComparisonRow, Run
from gradwire.torch._compare.training import Loss, Training
from gradwire.torch._config.spec import Spec, describe_spec, parse_spec
from gradwire.torch._config.support import check_support

Metric = Callable[[Any], float | torch.Tensor | Mapping[str, float | torch.Tensor]]
_PROGRESS_S = 10.0
_EVALUATIONS = 10
_OTHER_BATCHES = (
    "it got other batches than dense training. The data must not change its own tensors, and a "
    "function must make any generator of its own anew in each call"
)


def compare(
    make_model: Callable[[], torch.nn.Module],
    make_optimizer: Callable[..., object],
    loss: Loss,
    data: Iterable[Any] | Callable[[], Iterable[Any]],
    specs: str | Sequence[str | tuple[str, float]],
    *,
    steps: int,
    metric: Metric | None = None,
    ranks: int = 4,
    seeds: int | Iterable[int] = 1,
    max_norm: float | None = None,
    progress: bool = True,
) -> Comparison:
    """Train a model without compression and under each spec, on logical ranks in one process.

    A run follows a job under DistributedDataParallel and ``attach``. It needs no process group, and
    leaves random generators, models, optimizers, schedulers and data as they were.

    make_model: returns a module, on any device and without a distributed wrapper. Each run calls
    its ``train()``, and each rank has its own copy of what a forward pass changes in it.
    make_optimizer: given that module, returns its optimizer, or a tuple of optimizers and learning
    rate schedulers, which all step after every batch. Any weights that they hold outside the module
    are trained like its own.
    loss: given the module and a copy of a batch, returns a scalar tensor.
    data: batches, such as a list or a DataLoader, or a function that returns them. Each step deals
    the next ``ranks`` batches to the ranks, and the data begins again when it ends.
    specs: as for ``attach``, except those that decide by measured times. A pair such as
    ``("dgc", 0.04)`` has its own learning rate, and calls ``make_optimizer(module, lr=0.04)``.
    steps: of the optimizer, in each run.
    metric: given rank 0's module in evaluation mode, returns a number such as the test accuracy, or
    a dict of numbers. It is called at the start and after each tenth of the steps, without
    gradients, and whatever it changes in the module is undone.
    seeds: their number, or the seeds. A seed fixes the weights, the batches and the methods' random
    numbers, which for seed 0 are those of a real job. Rank r draws its own random numbers, as for
    dropout, from the seed plus 1000 * (r + 1).
    max_norm: to which ``clip_grad_norm_`` clips the mean gradient.
    progress: print a line to stderr every ten seconds.

    Returns a table whose first row is dense training. A run that diverges or raises ends only
    itself, and its row says so. Ctrl-C returns the rows so far, of which the last says that it was
    interrupted. Raises ArgumentError for an invalid argument, and whatever your functions raise
    until the first step has ended.
    """
    steps, ranks = _count("steps", steps, 1), _count("ranks", ranks, 2)
    entries = ["dense", *([specs] if isinstance(specs, str) else specs)]
    pairs = [_with_rate(entry, make_optimizer) for entry in entries]
    parsed = {(text, lr): _parse("none" if text == "dense" else text, ranks) for text, lr in pairs}
    given = seeds if isinstance(seeds, Iterable) else range(_count("seeds", seeds, 1))
    chosen = [_count("a seed", seed, 0) for seed in given]
    _count("the number of seeds", len(chosen), 1)
    if max_norm is not None and not max_norm > 0:
        raise ArgumentError(f"max_norm must be above 0, or None, got {max_norm!r}")
    source, batches = Replicas(make_model, make_optimizer), Batches(data)
    checksums: dict[int, int] = {}  # of each seed's batches in dense training
    began = shown = time.monotonic()

    def train(run: Run, spec: Spec, lr: float | None, warnings: set[str], label: str) -> None:
        nonlocal shown
        with Generators(run.seed).in_use(), torch.enable_grad(), contextlib.ExitStack() as undo:
            replicas, original = source.make(replica_count(spec, ranks), run.seed, lr, undo)
            undo.callback((method := method_for(spec, ranks, replicas, warnings)).close)
            training = Training(replicas, method, loss, run.seed, max_norm, original)
            training.correlations = [] if isinstance(method, Lossy) and method.learns else None
            run.losses = training.losses
            dealt = itertools.batched(undo.enter_context(batches.reading()), ranks, strict=True)
            for step in itertools.chain([0], training.run(itertools.islice(dealt, steps))):
                run.sent_bytes += [sent for sent, _ in training.traffic[step - 1 :]]
                if metric and (step % math.ceil(steps / _EVALUATIONS) == 0 or step == steps):
                    for name, value in _evaluate(metric, training, run.seed).items():
                        run.curves.setdefault(name, {})[step] = value
                if progress and time.monotonic() > shown + _PROGRESS_S:
                    shown = time.monotonic()
                    print(
                        f"{shown - began:.0f} s: {label}, step {step} of {steps}", file=sys.stderr
                    )
            run.finish(training)

    rows: list[ComparisonRow] = []
    numbers, total, is_interrupted = itertools.count(1), len(parsed) * len(chosen), False
    for (text, lr), spec in parsed.items():
        rows.append(row := ComparisonRow(text, "", lr=lr))
        warnings: set[str] = set()
        for seed, number in zip(chosen, numbers, strict=False):
            row.runs.append(run := Run(seed))
            try:
                train(
                    run, spec, lr, warnings, f"run {number} of {total} ({row.label}, seed {seed})"
                )
            except KeyboardInterrupt:
                run.failure, is_interrupted = f"interrupted in step {len(run.losses)}", True
                break
            except Exception as error:
                if number == 1 and not run.losses:
                    raise
                run.failure = f"failed in step {len(run.losses)}: {error!r}"
            if not run.failure and len(rows) == 1:
                checksums[seed] = batches.checksum
            elif not run.failure and checksums.get(seed, batches.checksum) != batches.checksum:
                warnings.add(_OTHER_BATCHES)
        row.warnings = sorted(warnings)
        row.summarize()
        if is_interrupted:
            break
    return Comparison(rows)


def method_for(spec: Spec, ranks: int, replicas: Sequence[Replica], warnings: set[str]) -> Dense:
    """warnings: those that have been logged; further ones are added."""
    if spec.is_lossy:
        return Lossy(spec, ranks, replicas, warnings)
    return (Quantized if spec.is_blockwise else Lossless if spec.method else Dense)(spec, ranks)


def replica_count(spec: Spec, ranks: int) -> int:
    return 1 if describe_spec(spec.text).has_equal_results else ranks


def _with_rate(entry: Any, make_optimizer: Callable[..., object]) -> tuple[str, float | None]:
    match entry:
        case str():
            return entry, None
        case (str(text), Real() as lr) if 0 < float(lr) < math.inf:
            try:
                inspect.signature(make_optimizer).bind(None, lr=lr)
            except TypeError:
                raise ArgumentError(
                    f"{entry!r} has a learning rate, so make_optimizer must take one, as in "
                    "def make_optimizer(model, lr=0.01)"
                ) from None
            return text, float(lr)
    raise ArgumentError(
        f"each spec must be a string, or a pair of one and a learning rate above 0; got {entry!r}"
    )


def _parse(text: str, ranks: int) -> Spec:
    check_support(spec := parse_spec(text), "DDP")
    if (spec.method or "").partition("(")[0] in ("auto", "adaptive"):
        raise ArgumentError(
            f"spec {text!r} decides by the measured link, which logical ranks lack; compare the "
            "specs that it chooses from, such as 'lossless' or its method"
        )
    if spec.is_lossy:
        _core.LossyState(spec.given, 0, ranks)  # Some methods limit the number of ranks.
    return spec


def _count(name: str, value: Any, least: int) -> int:
    if not isinstance(value, Integral) or not least <= int(value) < 2**31:
        raise ArgumentError(
            f"{name} must be a whole number from {least} to 2**31 - 1, got {value!r}"
        )
    return int(value)


def _evaluate(metric: Metric, training: Training, seed: int) -> dict[str, float]:
    before = training.turns.snapshot()
    with Generators(seed).in_use(), torch.no_grad():
        with contextlib.suppress(NotImplementedError):  # An exported model has no modes.
            training.replicas[0].model.eval()
        found = metric(training.replicas[0].model)
        if not isinstance(found, Mapping):
            name = getattr(metric, "__name__", "")
            found = {name if name.isidentifier() else "metric": found}
        values = {str(name): float(value) for name, value in found.items()}
    before.restore()
    return values
