"""A run's model with its optimizers, which begin alike in every run."""

from __future__ import annotations

import contextlib
import copy
import weakref
from collections import defaultdict
from collections.abc import Callable, MutableMapping
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from gradwire.errors import ArgumentError
from gradwire.torch._compare.snapshot import Snapshot
from gradwire.torch._config.roles import plain_name


class Replica:
    def __init__(self, model: torch.nn.Module, made: object, seed: int = 0) -> None:
        """made: an optimizer, or several with their schedulers."""
        self.model = model
        given = list(made) if isinstance(made, list | tuple) else [made]
        self.optimizers = [each for each in given if isinstance(each, Optimizer)]
        schedulers = [each for each in given if isinstance(each, LRScheduler)]
        self.stepped: list[Optimizer | LRScheduler] = [*self.optimizers, *schedulers]
        if not self.optimizers or len(self.stepped) < len(given):
            raise ArgumentError(
                "make_optimizer must return a torch.optim.Optimizer, or a tuple of optimizers and "
                f"learning rate schedulers; got {made!r}"
            )
        names: dict[torch.Tensor, str] = {p: plain_name(n) for n, p in model.named_parameters()}
        held = [p for each in self.optimizers for g in each.param_groups for p in g["params"]]
        if not any(p.requires_grad and p in names for p in held):
            raise ArgumentError("make_optimizer(model) must optimize that model's parameters")
        outside = {p: f"(optimizer).{k}" for k, p in enumerate(held) if p not in names}
        self.has_outside_weights = any(p.requires_grad for p in outside)
        #: A method draws its random numbers from a tensor's name, so this carries the seed to it.
        self.prefix = f"seed{seed}." if seed else ""
        self.weights = {self.prefix + name: p for p, name in (names | outside).items()}
        self.parameters = {name: p for name, p in self.weights.items() if p.requires_grad}


class Replicas:
    """Calls the user's functions, which may return the same objects every time."""

    def __init__(
        self, make_model: Callable[[], object], make_optimizer: Callable[..., object]
    ) -> None:
        if isinstance(make_model, torch.nn.Module):
            raise ArgumentError(
                "make_model must be a function that returns a model, as lambda: model"
            )
        self._make_model, self._make_optimizer = make_model, make_optimizer
        # By a spec's own learning rate: those of an optimizer's groups when it was first returned
        self._rates: dict[float | None, MutableMapping[Optimizer, list[Any]]]
        self._rates = defaultdict(weakref.WeakKeyDictionary)

    def make(
        self, count: int, seed: int, lr: float | None, undo: contextlib.ExitStack
    ) -> tuple[list[Replica], Snapshot]:
        """Return the replicas, and what the first holds now. ``undo`` restores that."""
        if not isinstance(model := self._make_model(), torch.nn.Module):
            raise ArgumentError(f"make_model must return a torch.nn.Module, got {model!r}")
        for module in model.modules():
            if isinstance(
                module, torch.nn.SyncBatchNorm | torch.nn.parallel.DistributedDataParallel
            ):
                raise ArgumentError(
                    f"logical ranks cannot run {type(module).__name__}; leave it out"
                )
        undo.callback((given := Snapshot.of(model)).restore)
        with contextlib.suppress(NotImplementedError):  # An exported model has no modes.
            model.train()
        models = [model, *(copy.deepcopy(model) for _ in range(1, count))]
        rate = {} if lr is None else {"lr": lr}
        replicas = [Replica(each, self._make_optimizer(each, **rate), seed) for each in models]
        first = replicas[0]
        if count > 1 and first.has_outside_weights:
            raise ArgumentError(
                "under this spec each rank needs its own weights; move those that only the "
                "optimizer holds into the model"
            )
        for optimizer in first.optimizers:  # Each new scheduler of an old one changes its rate.
            groups = optimizer.param_groups
            rates = [copy.deepcopy(group.get("lr")) for group in groups]
            for group, old in zip(
                groups, self._rates[lr].setdefault(optimizer, rates), strict=False
            ):
                if group.get("lr") != old:
                    group["lr"] = copy.deepcopy(old)
        undo.callback((original := Snapshot.of((first.stepped, first.weights), given)).restore)
        for weight in first.weights.values():
            undo.callback(setattr, weight, "grad", weight.grad)
        return replicas, original
