"""One training run on logical ranks, which take turns with one model."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import torch

from gradwire.errors import ArgumentError
from gradwire.torch._compare.averaging import Dense, Traffic
from gradwire.torch._compare.gradients import Gradients, is_below
from gradwire.torch._compare.heap import release_free_pages
from gradwire.torch._compare.randomness import Generators
from gradwire.torch._compare.replica import Replica
from gradwire.torch._compare.snapshot import Snapshot
from gradwire.torch._compare.turns import Turns

Loss = Callable[[Any, Any], torch.Tensor]


class Training:
    """It follows DDP with its default options, and ``find_unused_parameters`` if that is needed."""

    def __init__(
        self,
        replicas: Sequence[Replica],
        method: Dense,
        loss: Loss,
        seed: int,
        max_norm: float | None,
        original: Snapshot | None = None,
    ) -> None:
        """original: of the model, whose copies of the weights it can share."""
        self.replicas, self.method, self.max_norm, self._loss = replicas, method, max_norm, loss
        self.gradients = Gradients(replicas[0].parameters, method.ranks)
        self.losses: list[float] = []  #: by step, like the next two
        self.traffic: list[Traffic] = []
        self.correlations: list[float] | None = None  #: They are measured if this is a list.
        self.has_diverged = False
        self.turns = Turns(replicas, method.ranks, original or Snapshot())
        self._generators = [Generators(seed + 1000 * (r + 1)) for r in range(method.ranks)]
        self._order: list[int] = []  # of the first step's gradients, if the buckets follow it

    def run(self, batches: Iterable[Sequence[Any]]) -> Iterator[int]:
        """Take a step for each list of the ranks' batches, and yield the number of steps so far."""
        for own in batches:
            for replica in self.replicas:
                for weight in replica.weights.values():
                    weight.grad = None
            loss = self._backward(own)
            if self.has_diverged:
                return
            if self.correlations is not None:
                self.correlations.append(self.gradients.correlation())
            traffic = self.method.average(self.gradients)
            for rank, replica in enumerate(self.replicas):
                self.gradients.give(rank, replica.parameters)
                if self.max_norm is not None:
                    torch.nn.utils.clip_grad_norm_(replica.parameters.values(), self.max_norm)
                for each in replica.stepped:
                    each.step()
            self.has_diverged = any(map(_is_ruined, self.replicas[0].parameters.values()))
            if self.has_diverged:
                return
            self.traffic.append(traffic)
            self.losses.append(loss)
            yield len(self.losses)

    def _backward(self, batches: Sequence[Any]) -> float:
        """Fill ``gradients``, and return the mean loss."""
        gradients, is_first, is_early = self.gradients, not self.losses, self.method.takes_early
        if len(self.losses) == 1:
            gradients.arrange(is_split=True, order=self._order, is_shared=is_early)
        losses, idle, waiting = [], [], []
        self.turns.begin_step()
        for rank in reversed(range(gradients.ranks)):
            noting = self._noting_order() if is_first and not rank else contextlib.nullcontext()
            with self.turns.of(rank) as replica, self._generators[rank].in_use(), noting:
                loss = self._loss(replica.model, batches[rank])
                if not (torch.is_tensor(loss) and loss.numel() == 1 and loss.requires_grad):
                    raise ArgumentError(f"loss must return a scalar with a gradient, got {loss!r}")
                loss.backward()
            losses.append(loss.item())
            # The first step finds the buckets, so its gradients wait in memory of their own.
            rows = Gradients(replica.parameters, 1) if is_early and is_first else gradients
            idle.append(rows.take(rank, replica.parameters))
            if rows is not gradients:
                waiting.append(rows)
            elif is_early:
                self._hand_over(rank, idle[-1])
            release_free_pages()
        gradients.unused = set.intersection(*idle)
        if is_first and (is_early or any(idle)):  # With idle ones, DDP keeps these buckets.
            gradients.arrange(is_split=any(idle), is_shared=is_early)
            self._order = [] if any(idle) else self._order
        for rank in range(len(waiting)):
            gradients.copy_from(waiting.pop())
            self._hand_over(rank, idle.pop())
        if self.method.spec.is_lossy and not is_early:
            self.has_diverged = not gradients.are_below(math.inf)
        return mean_loss(losses)

    def _hand_over(self, rank: int, idle: set[str]) -> None:
        """A lossy method refuses a gradient that is not finite, which ends a real job too."""
        self.has_diverged = self.has_diverged or not self.gradients.are_below(math.inf)
        if not self.has_diverged:
            self.method.take(rank, self.gradients, idle)

    @contextlib.contextmanager
    def _noting_order(self) -> Iterator[None]:
        ready: dict[int, object] = {}
        with contextlib.ExitStack() as hooks:
            for k, parameter in enumerate(self.replicas[0].parameters.values()):
                note = partial(ready.__setitem__, k)
                hooks.enter_context(parameter.register_post_accumulate_grad_hook(note))
            yield
        self._order += ready


def mean_loss(losses: Iterable[float]) -> float:
    """It leaves out NaN, which is the loss of a batch without labels."""
    known = [loss for loss in losses if not math.isnan(loss)]
    return sum(known) / len(known) if known else math.nan


def _is_ruined(weight: torch.Tensor) -> bool:
    """Either alone may be harmless: a step hook can mend a gradient, and a mask be infinite."""
    return weight.grad is not None and not any(is_below(t, math.inf) for t in (weight.grad, weight))
