"""``LossyReducer``: a lossy method's state, and what it learns by watching the training loop.

Between passes, the loop's thread notes optimizer steps, loss scales and cleared gradients here.
Each ``BackwardPass`` then acts on them, on the communication thread.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import torch

from gradwire._core import Fact
from gradwire.torch import _compat
from gradwire.torch._comm import finalizers
from gradwire.torch._config.ddp import skips_buckets
from gradwire.torch._config.names import Names
from gradwire.torch._config.options import Options
from gradwire.torch._loop import discovery, events, resuming
from gradwire.torch._loop.gradients import GradientWatch
from gradwire.torch._loop.momentum import Group, groups_of, take_over
from gradwire.torch._loop.passes import Extremes, Passes
from gradwire.torch._loop.scaling import LossScale, Scaler, divisor_of
from gradwire.torch._lossy.bucketing import Bucketing
from gradwire.torch._lossy.means import LossyMeans
from gradwire.torch._stats import LossyOutcome


class LossyReducer:
    """Its methods run on the loop's thread."""

    def __init__(self, means: LossyMeans, names: Names) -> None:
        """Until ``follow_ddp``, every pass brings new gradients only."""
        self.means = means
        self.names = names
        self.scale = LossScale()
        self.model: weakref.ref[Any] | None = None
        self.watch = GradientWatch({})
        self.bucketing = Bucketing()
        self.passes = Passes(means, names.parameters())
        #: These last from the beginning of a step until its gradients exist, by the optimizer's id.
        self._steps: dict[int, tuple[list[Group], set[int]]] = {}
        self._taken_before: set[int] = set()  # SGD's buffers of these hold no gradients.
        self.has_copies = False  #: Other groups of ranks have copies of some parameters.
        self.is_ddp = False
        self.adapts_optimizers = True  #: Of logical ranks that share one, only the first does.
        self._is_bound = False
        self.has_saved_momentum = False  #: of the tensors that are sent losslessly
        self.has_history = False  #: The method has loaded a state, or has seen a step.
        #: All ranks have made this object together, and its first pass is yet to come.
        self.is_starting = False
        self.has_overflowed = False  #: in the last pass
        self.has_followed = False  #: This rank had no data for that pass, under DDP's ``join``.
        self.holds_shards = False  #: Each rank's gradients are another part of the means.

    def follow_ddp(self, model: Any) -> None:
        """model: the DDP or replicate model, if known."""
        self.is_ddp = True
        self.passes.watch()
        self.model = None if model is None else weakref.ref(model)
        reducer = weakref.ref(self)  # The parameters' hooks must not keep it alive.

        def look() -> dict[str, Extremes]:
            return {} if (alive := reducer()) is None else alive.look_before_pass()

        self.watch = GradientWatch(self.names.parameters(), look)
        if skips_buckets(model):
            ignored = _compat.ddp_option(model, "parameters_to_ignore") or ()
            self.watch.skippable = self.names.parameters().keys() - ignored
        self.means.tensors.note_reduced(_compat.ddp_tensor_count(model))
        self.bucketing = Bucketing(2 if _compat.ddp_option(model, "static_graph") else 1)
        discovery.subscribe(self)
        finalizers.register(self, self.watch.close)

    def start_anew(self, options: Options) -> None:
        self.means.start_anew(options)
        self.passes = Passes(self.means, self.passes.names, earlier=self.passes)
        self.watch.end_pass(())

    def set_replicated(self, names: Iterable[str]) -> None:
        """These parameters' state must not follow this rank's norms, as other ranks have copies."""
        numbers = self.passes.numbers_of(self.passes.numbers.keys() & set(names))
        self.passes.loop.describe(Fact.replicated, numbers)
        self.has_copies = self.has_copies or bool(numbers)

    def follow_parameters(self, parameters: Mapping[str, torch.Tensor]) -> None:
        """Take the tensors that optimizers now step under these names."""
        if any(self.names.get(tensor) != name for name, tensor in parameters.items()):
            self.names = Names.from_mapping(parameters)

    def look_before_pass(self) -> dict[str, Extremes]:
        """Call it on the loop's thread before a pass changes ``.grad``; see ``Passes``."""
        parameters = self.names.parameters()
        self.watch.copies_to_host = not self.means.is_on_device
        carried, have_weights_moved = self.passes.before_pass(parameters)
        if not self.is_ddp:  # Optimizers may step inside FSDP2's pass.
            self.passes.look_at_weights(parameters)
        if have_weights_moved:
            discovery.subscribe(self)
        return carried

    def look_after_pass(self) -> None:
        """Call it on the loop's thread once the means are in ``.grad``."""
        parameters = self.names.parameters()
        self.passes.after_pass(parameters, self.scale.divisor)
        if self.is_ddp:
            self.passes.look_at_weights(parameters)

    def end_join(self, maximum: Callable[[Sequence[int]], list[int]]) -> None:
        """Show ranks without data what became of the last pass, for their checkpoints."""
        self.look_before_pass()
        self.passes.loop.catch_up(maximum, self.has_followed, self.means.rank)

    def needing_method(self, names: Sequence[str]) -> list[str]:
        """Return those of these tensors that the next pass cannot leave uncompressed."""
        lossless = self.passes.numbers_of(filter(self.means.tensors.is_lossless, names))
        status = self.passes.loop.status(lossless, self.has_saved_momentum)
        spared = set(lossless).difference(status.need_method)
        return [name for name in names if self.passes.numbers.get(name) not in spared]

    @property
    def needs_whole_buckets(self) -> bool:
        """Tell whether this pass must use ``BackwardPass.reduce`` and not ``begin_stream``."""
        return self.is_ddp and (bool(self.watch.carried) or self.bucketing.may_regroup)

    @property
    def outcome(self) -> LossyOutcome | None:
        own = self.passes.loop.status().outcome
        if own is None:
            return None
        return LossyOutcome(own.skipped, own.removed, own.residual, tuple(own.warnings))

    def turn_momentum_off(self) -> None:
        names = filter(self.means.state.has_momentum, self.passes.names)
        self.passes.loop.describe(Fact.no_momentum, self.passes.numbers_of(names))

    def _groups(self, optimizer: Any) -> list[Group]:
        groups = groups_of(optimizer, self.names, self.passes.numbers)
        held = {t for group in groups for t in group.parameters}
        count = sum(len(group["params"]) for group in optimizer.param_groups)
        self.passes.note_held(optimizer, held, count - len(held))
        return groups

    def bind(self, optimizers: list[torch.optim.Optimizer], scaler: Scaler | None) -> None:
        if groups := [group for optimizer in optimizers for group in self._groups(optimizer)]:
            discovery.unsubscribe(self)
            self._is_bound = True
            for optimizer in optimizers:
                events.bind(self, optimizer)
            for group in groups:
                self.passes.loop.describe(Fact.bound, list(group.parameters), group.described)
            self.passes.log_warnings()
        elif optimizers:
            self.means.warn(
                "optimizer= holds none of this model's parameters and is ignored; pass the "
                "optimizer that steps them"
            )
        if scaler is not None:
            self.scale.scaler = scaler

    def close(self) -> None:
        discovery.unsubscribe(self)
        events.unbind(self)
        self.watch.close()
        self.means.buckets.close()
        self.passes.loop.close()
        self.passes.forget()
        self._steps.clear()

    # --- events of the loop -----------------------------------------------------------------------

    def note_loss_scale(self, scale: float | torch.Tensor) -> None:
        if not self._is_bound:
            self.scale.observed = scale

    def before_optimizer_step(self, optimizer: Any) -> None:
        """Gradients may not exist yet: a closure computes them inside ``step``."""
        if not (groups := self._groups(optimizer)):
            return
        if isinstance(optimizer, torch.optim.LBFGS):
            self.means.warn(
                "LBFGS estimates curvature from differences of gradients, which lossy compression "
                "distorts, so it may not converge; use the spec 'lossless'"
            )
        if "Muon" in type(optimizer).__name__:
            self.means.warn(
                "lossy methods cost more accuracy under Muon than under AdamW, and powersgd the "
                "least; compare with a lossless run"
            )
        hand_over = partial(self.passes.loop.describe, Fact.stepped_by)
        taken = {t for group in groups for t in hand_over(list(group.parameters), group.described)}
        self._steps[id(optimizer)] = groups, taken

    def note_gradients(self, optimizer: Any) -> tuple[dict[Any, float], dict[Any, float]]:
        """Return the delays and the gains of ``delay.split_groups``."""
        if id(optimizer) not in self._steps:
            return {}, {}
        (groups, taken), loop = self._steps.pop(id(optimizer)), self.passes.loop
        held = {t: parameter for group in groups for t, parameter in group.parameters.items()}
        self.passes.before_step(held, divisor_of(optimizer))
        if not self.adapts_optimizers:
            return {}, {}
        if not self.has_history and self.means.has_state and loop.status().is_stepping:
            self._warn_if_resumed(optimizer, groups)
        delays: dict[Any, float] = {}
        gains: dict[Any, float] = {}
        taken = taken.intersection(loop.status().pending) if taken else taken
        for options, described, parameters in groups:
            own = [t for t, p in parameters.items() if t in taken and p.grad is not None]
            # ZeroRedundancyOptimizer leaves the step to its ``optim``.
            others = (
                [] if hasattr(optimizer, "optim") else [t for t in parameters if t not in taken]
            )
            factors, steps = map(dict, loop.adapt(own, others, described))
            delays |= {parameters[t]: delay for t, delay in steps.items()}
            if own:
                given = {parameters[t]: factors.get(t, 1.0) for t in own}
                is_new = not self._taken_before.issuperset(own)
                gains |= take_over(optimizer, options, given, is_new)
                self._taken_before.update(own)
        return delays, gains

    def _warn_if_resumed(self, optimizer: Any, groups: list[Group]) -> None:
        states = (
            (optimizer.state.get(p, {}), g.options) for g in groups for p in g.parameters.values()
        )
        if any(resuming.has_history(*pair) for pair in states):
            self.means.warn(resuming.WARNING)

    def after_optimizer_step(self, optimizer: Any) -> None:
        self.has_history = self.passes.loop.after_step() or self.has_history
        self.passes.log_warnings()

    def discard(self, names: Iterable[str]) -> None:
        """Take back the passes since these parameters' last optimizer step; between passes."""
        self.passes.loop.discard(self.passes.numbers_of(names))
        self.passes.log_warnings()
