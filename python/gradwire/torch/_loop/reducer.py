"""``LossyReducer``: a lossy method's state, and what it learns by watching the training loop.

Between passes, the loop's thread notes optimizer steps, loss scales and cleared gradients here.
Each ``BackwardPass`` then acts on them, on the communication thread.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch

from gradwire._core import LossyDelay
from gradwire.torch import _compat
from gradwire.torch._comm import finalizers
from gradwire.torch._config.ddp import skips_buckets
from gradwire.torch._config.names import Names
from gradwire.torch._config.options import Options
from gradwire.torch._loop import discovery, events, resuming
from gradwire.torch._loop.delay import delay_warning
from gradwire.torch._loop.gradients import GradientWatch
from gradwire.torch._loop.momentum import Momentum, held_by, momentum_of
from gradwire.torch._loop.passes import Extremes, Passes
from gradwire.torch._loop.scaling import LossScale, Scaler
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
        self.momentum = Momentum(names, means)
        self.bucketing = Bucketing()
        #: Parameters whose state must not follow this rank's norms, as other ranks have copies.
        self.unclipped: set[str] = set()
        self.passes = Passes(means, self.unclipped)
        self.is_ddp = False
        self._is_bound = False
        self.is_watched = False  #: The front end shows what the loop does between passes.
        self.has_saved_momentum = False  #: of the tensors that are sent losslessly
        self.has_history = False  #: The method has loaded a state, or has seen a step.
        #: All ranks have made this object together, and its first pass is yet to come.
        self.is_starting = False
        self.has_overflowed = False  #: in the last pass
        self.holds_shards = False  #: Each rank's gradients are another part of the means.

    def follow_ddp(self, model: Any) -> None:
        """model: the DDP or replicate model, if known."""
        self.is_ddp = True
        self.is_watched = True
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
        self.replace_passes(self.new_passes())

    def new_passes(self) -> Passes:
        """Return empty records that know the same optimizers."""
        return Passes(self.means, self.unclipped, self.passes.held())

    def replace_passes(self, passes: Passes) -> None:
        self.passes = passes
        self.watch.end_pass(())

    def follow_parameters(self, parameters: Mapping[str, torch.Tensor]) -> None:
        """Take the tensors that optimizers now step under these names."""
        if any(self.names.get(tensor) != name for name, tensor in parameters.items()):
            self.names = Names.from_mapping(parameters)
            self.momentum.names = self.names.where(self.means.state.has_momentum)

    def look_before_pass(self) -> dict[str, Extremes]:
        """Call it on the loop's thread before a pass changes ``.grad``; see ``Passes``."""
        self.is_watched = True
        carried = self.passes.look_before_pass(parameters := self.names.parameters())
        if not self.is_ddp:  # Optimizers may step inside FSDP2's pass.
            self.passes.look_at_weights(parameters)
        if self.passes.has_unseen_optimizer:
            discovery.subscribe(self)
        return carried

    def look_after_pass(self) -> None:
        """Call it on the loop's thread once the means are in ``.grad``."""
        parameters = self.names.parameters()
        if self.is_watched:
            self.passes.look_after_pass(parameters)
        if self.is_ddp:
            self.passes.look_at_weights(parameters)
        self.passes.look_at_means(parameters, self.scale.divisor)

    def leaves_uncompressed(self, name: str) -> bool:
        """Tell whether the next pass needs nothing of the method for this tensor."""
        return self.means.tensors.is_lossless(name) and not self.momentum.needs_method(
            name, has_saved_momentum=self.has_saved_momentum
        )

    @property
    def needs_whole_buckets(self) -> bool:
        """Tell whether this pass must use ``BackwardPass.reduce`` and not ``begin_stream``."""
        return self.is_ddp and (bool(self.watch.carried) or self.bucketing.may_regroup)

    @property
    def is_followed(self) -> bool:
        """Tell whether anything is known of what becomes of the means."""
        return self.is_watched or self.passes.has_optimizer

    @property
    def outcome(self) -> LossyOutcome | None:
        return self.passes.check.outcome if self.is_followed else None

    def turn_momentum_off(self) -> None:
        self.momentum.overrides = dict.fromkeys(self.momentum.names.parameters(), (0.0, False))

    def bind(self, optimizers: list[torch.optim.Optimizer], scaler: Scaler | None) -> None:
        if any(next(held_by(optimizer, self.names), None) for optimizer in optimizers):
            discovery.unsubscribe(self)
            self._is_bound = True
            for optimizer in optimizers:
                events.bind(self, optimizer)
                self.passes.hold(name for name, _, _ in held_by(optimizer, self.names))
                self.momentum.bind(optimizer)
        elif optimizers:
            self.means.advice.warn(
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
        self.passes.close()

    # --- events of the loop -----------------------------------------------------------------------

    def note_loss_scale(self, scale: float | torch.Tensor) -> None:
        if not self._is_bound:
            self.scale.observed = scale

    def before_optimizer_step(self, optimizer: Any) -> None:
        if isinstance(optimizer, torch.optim.LBFGS) and any(held_by(optimizer, self.names)):
            self.means.advice.warn(
                "LBFGS estimates curvature from differences of gradients, which lossy compression "
                "distorts, so it may not converge; use the spec 'lossless'"
            )
        if "Muon" in type(optimizer).__name__ and any(held_by(optimizer, self.names)):
            self.means.advice.warn(
                "lossy methods cost more accuracy under Muon than under AdamW, and powersgd the "
                "least; compare with a lossless run"
            )
        if self.momentum.names:
            self.momentum.before_step(optimizer)

    def note_gradients(self, optimizer: Any) -> None:
        held = {name: parameter for name, parameter, _ in held_by(optimizer, self.names)}
        self.passes.look_before_step(held, getattr(optimizer, "grad_scale", None))
        if held:
            momentum = max((m for m, _ in self.momentum.overrides.values()), default=0.0)
            self.passes.check.note_optimizer(optimizer.param_groups[0], momentum)
        if not self.has_history and self.means.has_state and self.passes.is_stepping:
            self._warn_if_resumed(optimizer)

    def _warn_if_resumed(self, optimizer: Any) -> None:
        for _, parameter, group in held_by(optimizer, self.names):
            if resuming.has_history(optimizer.state.get(parameter, {}), group):
                self.means.advice.warn(resuming.WARNING)
                return

    def delays_to_compensate(self, optimizer: Any) -> dict[Any, float]:
        return {p: delay.steps for p, _, delay in self._delayed(optimizer) if delay.compensate}

    def _delayed(self, optimizer: Any) -> Iterator[tuple[Any, dict[str, Any], LossyDelay]]:
        pending = self.passes.pending()
        for name, parameter, group in held_by(optimizer, self.names):
            delay = self.means.delays.get(name)
            if delay and name in pending and not self.momentum.is_taken_over(name):
                yield parameter, group, delay

    def _check_delays(self, optimizer: Any) -> None:
        """Warn of a delay that is as long as the momentum's own and not compensated."""
        for compensate in {
            delay.compensate
            for _, group, delay in self._delayed(optimizer)
            if 0.5 < momentum_of(group) <= delay.steps / (delay.steps + 1)
        }:
            self.means.advice.warn(delay_warning(optimizer, compensate=compensate))

    def after_optimizer_step(self, optimizer: Any) -> None:
        self._check_delays(optimizer)
        if self.momentum.names:
            self.momentum.after_step(optimizer, self.passes.pending())
        is_adam = any("betas" in group for group in optimizer.param_groups)
        if is_adam and next(held_by(optimizer, self.names), None):
            self.means.advice.warn_of_method(self.means.state, with_adam=True)
        self.has_history = self.has_history or self.passes.is_stepping
        self.passes.look_after_step()

    def discard(self, names: Iterable[str]) -> None:
        """Take back the passes since these parameters' last optimizer step; between passes."""
        self.passes.discard(names)
