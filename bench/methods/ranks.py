"""Logical ranks in one process, which compute the same means as the DDP hook."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import torch
from gradwire import _core

from testbed.loopback import run_together

Shapes = dict[str, tuple[int, ...]]


class Dense:
    """Plain DDP, and the interface of the other reducers."""

    has_momentum = False  #: the reducer applies the momentum, in place of the optimizer
    resync_interval = 0  #: if not 0, replicas drift and are averaged after this many steps

    def __init__(self, shapes: Shapes, ranks: int) -> None:
        self.shapes, self.ranks = shapes, ranks
        self.sizes: list[int] = [torch.Size(shape).numel() for shape in shapes.values()]
        self.delays: dict[str, float] = {}  #: that the optimizer compensates in this step
        #: what a rank sends in a ring all-reduce of float32
        self.dense_bytes: float = 4 * sum(self.sizes) * 2 * (ranks - 1) / ranks

    def reduce(self, gradients: torch.Tensor, momentum: float) -> float:
        """Average the rows, one per rank, into row 0. Return the mean bytes that a rank sent.

        `momentum` is that of SGD, or 0 for other optimizers.
        """
        gradients[0] = gradients.mean(0)
        return self.dense_bytes


class DenseShortMomentum(Dense):
    """A control: no compression, but the optimizer compensates a delay of 8 steps."""

    def __init__(self, shapes: Shapes, ranks: int) -> None:
        super().__init__(shapes, ranks)
        self.delays = {name: 8 for name, shape in shapes.items() if len(shape) > 1}


class Gradwire(Dense):
    """The library's exchange, with the model as one bucket. Every row gets its rank's result."""

    def __init__(self, shapes: Shapes, ranks: int, spec: str) -> None:
        super().__init__(shapes, ranks)
        tensors = [(name, shape, False) for name, shape in shapes.items()]
        self.states = [_core.LossyState(spec, rank, ranks) for rank in range(ranks)]
        self._buckets = [_core.LossyBucket(state, 0, "f32", tensors) for state in self.states]
        first = self.states[0]
        self.has_momentum = first.has_momentum(next(iter(shapes)))
        self.resync_interval = first.resync_interval
        self.outcome: CheckedOutcome | None = None
        self.decode_s = 0.0  #: per rank, in the last step

    def reduce(self, gradients: torch.Tensor, momentum: float) -> float:
        step = self.states[0].step
        if self.has_momentum and step > 0:  # the hook sees the optimizer at its first step
            for state in self.states:
                for name in self.shapes:
                    state.adjust(name, False, momentum)
        rows = gradients.numpy().view(np.uint8)
        exchanges = [b.start(row, step) for b, row in zip(self._buckets, rows, strict=True)]
        run_together(exchanges)
        self.delays = {d.name: d.steps for d in self.states[0].delays() if d.compensate}
        for state, exchange in zip(self.states, exchanges, strict=True):
            if error := exchange.error():
                raise RuntimeError(f"{state.spec}, step {step}: {error[2]}")
            self.end_step(state)
        stats = [exchange.stats() for exchange in exchanges]
        self.decode_s = sum(rank["decode_s"] for rank in stats) / self.ranks
        phases = [rank[phase] for rank in stats for phase in ("to_owners", "from_owners")]
        return float(sum(p["payload"] + p["header"] for p in phases) / self.ranks)

    def end_step(self, state: _core.LossyState) -> None:
        if self.outcome is not None and state is self.states[0]:
            self.outcome.end_pass(self._buckets[0].mean_norms())
        else:
            state.end_step(True)


class CheckedOutcome:
    """The outcome check that the DDP hook would run on rank 0. It changes no rank's state."""

    def __init__(self, reducer: Gradwire, optimizer: torch.optim.Optimizer) -> None:
        state, shapes = reducer.states[0], list(reducer.shapes.items())
        has_state = _core.describe_spec(state.spec).state != "none"
        self._loop = _core.Loop(
            state, shapes, has_state, sum(reducer.sizes), (0, 0), _core.Advice()
        )
        self._tensors = list(range(len(shapes)))
        self._loop.describe(_core.Fact.watched, [])
        self._loop.describe(_core.Fact.replicated, self._tensors)
        normalizes = not isinstance(optimizer, torch.optim.SGD)
        self._optimizer = _core.Optimizer(
            _core.OptimizerKind.unfamiliar, "", 0, False, False, normalizes
        )
        self._norms: list[tuple[int, float]] = []

    @property
    def warnings(self) -> list[str]:
        return [] if (outcome := self._loop.status().outcome) is None else outcome.warnings

    def begin_step(self) -> None:
        self._loop.begin_bucket(self._tensors, [])

    def end_pass(self, norms: list[float]) -> None:
        self._norms = list(enumerate(norms))
        self._loop.end_bucket(self._tensors, self._norms, "f32")
        self._loop.end_pass([], False, False, [], [], None, None)

    def end_step(self, clipping_factor: float) -> None:
        self._loop.describe(_core.Fact.stepped_by, self._tensors, self._optimizer)
        applied = [(t, clipping_factor * norm) for t, norm in self._norms]
        self._loop.before_step(self._tensors, [], SimpleNamespace(norms=lambda _: applied.copy))
        self._loop.after_step()
        self._loop.begin_pass(list)
