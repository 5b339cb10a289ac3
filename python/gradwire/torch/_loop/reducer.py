"""Keeps a lossy method's state consistent with the gradients that the training loop applies.

Error feedback assumes that each gradient is compressed once and each mean is applied. Loops break
both. Without ``no_sync`` a bucket still contains the means of earlier micro-batches: they are
subtracted before the exchange and added after it. A GradScaler skips steps, DDP drops the
means of parameters that no rank used, and loops discard passes (see ``passes.py``): there the state
is rolled back.
"""

from __future__ import annotations

import contextlib
import json
import math
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any

import numpy as np
import torch

from gradwire._core import LossyDelay
from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._comm import finalizers
from gradwire.torch._config.ddp import skips_buckets
from gradwire.torch._config.names import Names
from gradwire.torch._config.options import Options
from gradwire.torch._layout import ALL_REDUCE, Layout
from gradwire.torch._loop import discovery, events, resuming
from gradwire.torch._loop.delay import delay_warning
from gradwire.torch._loop.gradients import GradientWatch
from gradwire.torch._loop.momentum import Momentum, held_by, momentum_of
from gradwire.torch._loop.passes import Extremes, Findings, Passes
from gradwire.torch._loop.scaling import LossScale, Scaler
from gradwire.torch._lossy import saving, shared_state
from gradwire.torch._lossy.bucketing import Bucketing, PendingMean, Start
from gradwire.torch._lossy.facts import fingerprint
from gradwire.torch._lossy.means import LossyMeans
from gradwire.torch._stats import LossyOutcome

_FIXED_POINT = 2**60  # of momentum in a collective on integers
# A mean whose elements are smaller than these may look like zeros in ``.grad``: float16 rounds
# them to zero, and for the other dtypes the squares in PyTorch's norm underflow.
_LEAST_HALF = 2.0**-24
_LEAST_FLOAT = 2.0**-50
_LARGEST_NORM = 1e100  # It stands for infinity, so that differences of norms stay numbers.


@dataclass
class _Pass:
    """One backward pass that exchanges gradients."""

    may_overflow: bool = False  #: non-finite gradients skip the step instead of failing it
    overflows: bool = False
    #: parameters that accumulate, and whether an earlier micro-batch has overflowed
    accumulating: dict[str, bool] = field(default_factory=dict)
    agreement: str = ""
    names: list[str] = field(default_factory=list)
    idle: set[str] = field(default_factory=set)  #: on this rank
    #: The norms of the nonzero means: first those that this rank has had, and then all ranks'.
    norms: dict[str, float] = field(default_factory=dict)
    held: list[PendingMean] = field(default_factory=list)  #: until all ranks' findings are known


class LossyReducer:
    """The methods from ``begin_pass`` on run on the communication thread."""

    def __init__(
        self, means: LossyMeans, names: Names, maximum: Callable[[list[int]], list[int]]
    ) -> None:
        """maximum: a collective. Until ``follow_ddp``, every pass brings new gradients only."""
        self.means = means
        self.names = names
        self._maximum = maximum
        self.scale = LossScale()
        self._model: weakref.ref[Any] | None = None
        self._watch = GradientWatch({})
        self._momentum = Momentum(names, means)
        self._bucketing = Bucketing()
        #: Parameters whose state must not follow this rank's norms, as other ranks have copies.
        self.unclipped: set[str] = set()
        self._passes = Passes(means, self.unclipped)
        self._pass = _Pass()
        self._is_ddp = False
        self._is_bound = False
        self._is_watched = False  # The front end shows what the loop does between passes.
        self._has_saved_momentum = False  # of the tensors that are sent losslessly
        self._has_history = False  # The method has loaded a state, or has seen a step.
        #: All ranks have made this object together, and its first pass is yet to come.
        self.is_starting = False
        self.has_overflowed = False  #: in the last pass
        self.holds_shards = False  #: Each rank's gradients are another part of the means.

    def follow_ddp(self, model: Any) -> None:
        """model: the DDP or replicate model, if known."""
        self._is_ddp = True
        self._is_watched = True
        self._model = None if model is None else weakref.ref(model)
        reducer = weakref.ref(self)  # The parameters' hooks must not keep it alive.

        def look() -> dict[str, Extremes]:
            return {} if (alive := reducer()) is None else alive.look_before_pass()

        self._watch = GradientWatch(self.names.parameters(), look)
        if skips_buckets(model):
            ignored = _compat.ddp_option(model, "parameters_to_ignore") or ()
            self._watch.skippable = self.names.parameters().keys() - ignored
        self.means.tensors.note_reduced(_compat.ddp_tensor_count(model))
        self._bucketing = Bucketing(2 if _compat.ddp_option(model, "static_graph") else 1)
        discovery.subscribe(self)
        finalizers.register(self, self._watch.close)

    def start_anew(self, options: Options) -> None:
        self.means.start_anew(options)
        self._replace_passes(Passes(self.means, self.unclipped, self._passes.held()))

    def _replace_passes(self, passes: Passes) -> None:
        self._passes = passes
        self._watch.end_pass(())

    def follow_parameters(self, parameters: Mapping[str, torch.Tensor]) -> None:
        """Take the tensors that optimizers now step under these names."""
        if any(self.names.get(tensor) != name for name, tensor in parameters.items()):
            self.names = Names.from_mapping(parameters)
            self._momentum.names = self.names.where(self.means.state.has_momentum)

    def look_before_pass(self) -> dict[str, Extremes]:
        """Call it on the loop's thread before a pass changes ``.grad``; see ``Passes``."""
        self._is_watched = True
        carried = self._passes.look_before_pass(parameters := self.names.parameters())
        if not self._is_ddp:  # Optimizers may step inside FSDP2's pass.
            self._passes.look_at_weights(parameters)
        if self._passes.has_unseen_optimizer:
            discovery.subscribe(self)
        return carried

    def look_after_pass(self) -> None:
        """Call it on the loop's thread once the means are in ``.grad``."""
        parameters = self.names.parameters()
        if self._is_watched:
            self._passes.look_after_pass(parameters)
        if self._is_ddp:
            self._passes.look_at_weights(parameters)
        self._passes.look_at_means(parameters, self.scale.divisor)

    def leaves_uncompressed(self, name: str) -> bool:
        """Tell whether the next pass needs nothing of the method for this tensor."""
        return self.means.tensors.is_lossless(name) and not self._momentum.needs_method(
            name, has_saved_momentum=self._has_saved_momentum
        )

    @property
    def overflows(self) -> bool:
        """On this rank, in the pass that is about to end."""
        return self._pass.overflows

    @overflows.setter
    def overflows(self, value: bool) -> None:
        self._pass.overflows = value

    @property
    def outcome(self) -> LossyOutcome | None:
        return self._passes.check.outcome if self._is_followed else None

    def turn_momentum_off(self) -> None:
        self._momentum.overrides = dict.fromkeys(self._momentum.names.parameters(), (0.0, False))

    def bind(self, optimizers: list[torch.optim.Optimizer], scaler: Scaler | None) -> None:
        if any(next(held_by(optimizer, self.names), None) for optimizer in optimizers):
            discovery.unsubscribe(self)
            self._is_bound = True
            for optimizer in optimizers:
                events.bind(self, optimizer)
                self._passes.hold(name for name, _, _ in held_by(optimizer, self.names))
                self._momentum.bind(optimizer)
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
        self._watch.close()
        self.means.buckets.close()
        self._passes.close()
        self._pass = _Pass()

    @contextlib.contextmanager
    def saving(self) -> Iterator[str]:
        """Yield a checkpoint's "loop", while the method's state is as it should be saved."""
        watched = self.names.parameters() if self._is_watched else {}
        with self._passes.settled(watched, self.holds_shards) as passes:
            yield self.save_loop(passes)

    def saved_bound(self, *, may_shrink: bool) -> int:
        """may_shrink: leave out the space that releases up to 0.7 kept for an absent momentum."""
        without_momentum = self._momentum.under_adam() if may_shrink else set()
        return saving.saved_bound(self.means, self.names.parameters(), without_momentum)

    def save_loop(self, passes: dict[str, Any] | None = None) -> str:
        """What has been learned about the loop; only its records of norms differ by rank.

        passes: from ``Passes.settled``.
        """
        loop = {
            "unit": self.scale.unit,
            "momentum": self._momentum.overrides,
            "saved_momentum": self._has_saved_momentum,
            "buckets": self._bucketing.plan,
        }
        return json.dumps(loop | (passes or self._passes.save()) | saving.save_details(self.means))

    def load(self, parts: dict[str, np.ndarray], loop: str) -> None:
        """parts: for ``saving.load``. loop: from ``save_loop``."""
        passes = Passes(self.means, self.unclipped, self._passes.held())
        try:
            saved = json.loads(loop)
            momentum = {n: (float(m), bool(k)) for n, (m, k) in saved.get("momentum", {}).items()}
            plan = [(int(index), list(names)) for index, names in saved.get("buckets", [])]
            passes.load(saved)
            details = saving.Details.of(saved)
        except (AttributeError, TypeError, ValueError) as error:
            raise ArgumentError(f"state: 'loop' is not what state_dict gave: {error}") from None
        saving.load(self.means, parts, details)
        # The checkpoint may have brought other defaults.
        self._momentum.names = self.names.where(self.means.state.has_momentum)
        self.scale.unit = saved.get("unit")
        self._momentum.resume(momentum)
        self._has_saved_momentum = saved.get("saved_momentum", True)
        self._bucketing.resume(plan)
        self._replace_passes(passes)
        self._has_history = True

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
        if self._momentum.names:
            self._momentum.before_step(optimizer)

    def note_gradients(self, optimizer: Any) -> None:
        held = {name: parameter for name, parameter, _ in held_by(optimizer, self.names)}
        self._passes.look_before_step(held, getattr(optimizer, "grad_scale", None))
        if held:
            momentum = max((m for m, _ in self._momentum.overrides.values()), default=0.0)
            self._passes.check.note_optimizer(optimizer.param_groups[0], momentum)
        if not self._has_history and self.means.has_state and self._passes.is_stepping:
            self._warn_if_resumed(optimizer)

    def _warn_if_resumed(self, optimizer: Any) -> None:
        for _, parameter, group in held_by(optimizer, self.names):
            if resuming.has_history(optimizer.state.get(parameter, {}), group):
                self.means.advice.warn(resuming.WARNING)
                return

    def delays_to_compensate(self, optimizer: Any) -> dict[Any, float]:
        return {p: delay.steps for p, _, delay in self._delayed(optimizer) if delay.compensate}

    def _delayed(self, optimizer: Any) -> Iterator[tuple[Any, dict[str, Any], LossyDelay]]:
        pending = self._passes.pending()
        for name, parameter, group in held_by(optimizer, self.names):
            delay = self.means.delays.get(name)
            if delay and name in pending and not self._momentum.is_taken_over(name):
                yield parameter, group, delay

    def _check_delays(self, optimizer: Any) -> None:
        """Warn of a delay that is as long as the momentum's own and not compensated."""
        for compensate in {
            delay.compensate
            for _, group, delay in self._delayed(optimizer)
            if 0.5 < momentum_of(group) <= delay.steps / (delay.steps + 1)
        }:
            is_advised = any(s.warning and s.drops_delay_compensation for s in self.means.given)
            self.means.advice.warn(delay_warning(optimizer, compensate=compensate or is_advised))

    def after_optimizer_step(self, optimizer: Any) -> None:
        self._check_delays(optimizer)
        if self._momentum.names:
            self._momentum.after_step(optimizer, self._passes.pending())
        is_adam = any("betas" in group for group in optimizer.param_groups)
        if is_adam and next(held_by(optimizer, self.names), None):
            self.means.advice.warn_of_method(self.means.state, with_adam=True)
        self._has_history = self._has_history or self._passes.is_stepping
        self._passes.look_after_step()

    def discard(self, names: Iterable[str]) -> None:
        """Take back the passes since these parameters' last optimizer step; between passes."""
        self._passes.discard(names)

    # --- a backward pass --------------------------------------------------------------------------

    def begin_pass(self) -> None:
        self.scale.begin_pass()
        self._bucketing.begin_pass(self._maximum)
        if self.is_starting and not self.means.is_stateless:
            self._align_loaded_states()
        self.is_starting = False
        watch = self._watch
        parameters = self.names.parameters()
        has_joined = _compat.may_have_joined_ranks(self._model and self._model())
        maximum = self._maximum if self._is_watched and not has_joined else None
        accumulating = self._passes.begin_pass(parameters, maximum, self.holds_shards)
        if not (is_scaled := self.scale.divisor is not None):  # The method must then see NaN.
            watch.carried = {n: c for n, c in watch.carried.items() if not accumulating.get(n)}
            accumulating = {n: False for n, overflowed in accumulating.items() if not overflowed}
        self._pass = _Pass(is_scaled, accumulating=accumulating)
        if has_joined:
            self._follow_active_ranks()
        else:
            seen = {} if self.means.may_drift else {n: c.extremes for n, c in watch.carried.items()}
            self._pass.agreement = repr((is_scaled, sorted(accumulating), sorted(seen.items())))
        self._passes.end_last_step(parameters, self._pass.accumulating, self._maximum)
        self.means.begin_step(self.scale.growth)

    def _align_loaded_states(self) -> None:
        self._passes.align(self._maximum)
        # A repair would not reach the copies of a parameter in other groups.
        if not self.unclipped and self.means.shared.repair(self._maximum):
            self.means.advice.warn(shared_state.REPAIRED)

    def _follow_active_ranks(self) -> None:
        """A rank that has run out of data sees no loop, but its replicated state must keep up."""
        now = self._pass
        overrides = self._momentum.overrides
        names = sorted(self.names.parameters())
        numbers = [int(now.may_overflow)]
        for name in names:
            momentum, nesterov = overrides.get(name, (-1, False))
            numbers += [now.accumulating.get(name, -1), int(momentum * _FIXED_POINT), nesterov]
        scaled, *joined = self._maximum(numbers if self._watch.used else [-1] * len(numbers))
        now.may_overflow = scaled > 0
        for k, name in enumerate(names):
            overflowed, fixed, is_nesterov = joined[3 * k : 3 * k + 3]
            if overflowed >= 0:
                now.accumulating[name] = bool(overflowed)
            if fixed >= 0:
                overrides[name] = (fixed / _FIXED_POINT, bool(is_nesterov))

    def reduce(self, bucket: PendingMean, start: Start) -> None:
        """Replace a bucket's values on the host by their lossy mean, and then call its ``done``."""
        now = self._pass
        layout = self._begin_bucket(bucket.layout)
        for name, part, carried in self._carried(layout, bucket.buffer):
            part.zero_() if now.accumulating.get(name) else part.sub_(carried)
        buffer = bucket.buffer.to(getattr(torch, layout.dtype))
        if now.may_overflow and not _is_finite(buffer.div_(self.scale.divisor or 1.0)):
            now.overflows = True
            buffer.zero_()
        self._bucketing.add(
            PendingMean(layout, buffer, partial(self._reduced, bucket, buffer)), start
        )

    def flush(self) -> None:
        """Call after the last bucket of a pass."""
        self._bucketing.flush(self.means.tensors.parts)

    @property
    def needs_whole_buckets(self) -> bool:
        """Tell, on any thread, whether this pass must use ``reduce`` and not ``begin_stream``."""
        return self._is_ddp and (bool(self._watch.carried) or self._bucketing.may_regroup)

    def begin_stream(self, layout: Layout) -> Layout:
        """Begin a bucket that comes in chunks. Returns the layout for ``add`` and the exchange."""
        self._bucketing.note(layout)
        return self._begin_bucket(layout)

    def add(self, layout: Layout, dtype: torch.dtype, chunk: np.ndarray) -> None:
        loss_scale = (self.scale.divisor or 1.0) if self._pass.may_overflow else None
        self._pass.overflows |= not self.means.buckets.add(layout, dtype, chunk, loss_scale)

    def rescale(self, means: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        """Return means times the loss scale, in the gradients' dtype and in the same memory."""
        if self._pass.may_overflow:
            means.mul_(self.scale.divisor or 1.0)
        if means.dtype != dtype:
            means = means.view(dtype)[: len(means)].copy_(means.to(dtype))
            self._pass.overflows |= not _is_finite(means)
        return means

    def end_bucket(self, bucket: PendingMean) -> None:
        """Call it when the buffer holds the mean."""
        now = self._pass
        names = bucket.layout.names
        norms = self.means.buckets.take_norms(names)
        is_half = bucket.buffer.dtype == torch.float16
        least = _LEAST_HALF / (self.scale.divisor or 1.0) if is_half else _LEAST_FLOAT
        for name, shape in zip(names, bucket.layout.shapes, strict=True):
            if norms.get(name, 0.0) > least * math.sqrt(math.prod(shape)):
                now.norms[name] = min(norms[name], _LARGEST_NORM)
        if self._is_followed:
            self._passes.note_means(names, norms)
        if self._is_ddp and (now.may_overflow or not now.idle.isdisjoint(names)):
            now.held.append(bucket)
        else:
            bucket.done()

    @property
    def _is_followed(self) -> bool:
        return self._is_watched or self._passes.has_optimizer

    def _begin_bucket(self, layout: Layout) -> Layout:
        now = self._pass
        if now.may_overflow and layout.dtype == "float16":  # Unscaled gradients would underflow.
            layout = layout._replace(dtype="float32")
        now.names += layout.names
        now.idle.update(filter(self._watch.is_idle, layout.names))
        self.means.buckets.bucket(layout)  # creates the state of its tensors
        if self._is_followed:
            self._passes.watch(layout.names)
        for name in layout.names:
            accumulates = name in now.accumulating
            is_idle = name in now.idle
            self._passes.begin_tensor(name, accumulates, now.may_overflow)
            if accumulates or is_idle or name in self._momentum.overrides:
                momentum, nesterov = self._momentum.overrides.get(name, (None, False))
                self.means.state.adjust(name, accumulates, momentum, nesterov, is_idle)
        return layout

    def _carried(self, layout: Layout, buffer: Any) -> Iterator[tuple[str, Any, Any]]:
        """Yield each tensor of a bucket that holds earlier micro-batches' means, and those."""
        if self._is_ddp and (carried := self._watch.carried):
            own = self.means.tensors.own_elements(layout)
            for name, part in self.means.tensors.parts(layout, buffer).items():
                if name in carried:
                    yield name, part, carried[name].values[own[name]]

    def _reduced(self, bucket: PendingMean, mean: Any) -> None:
        layout = bucket.layout
        buffer = bucket.buffer
        if layout.operation != ALL_REDUCE:  # Only this rank's shard has means.
            among_ranks = self.means.rank, self.means.world
            index, count = self.means.place if layout.is_split else among_ranks
            mean = mean.view(count, -1)[index]
            buffer = buffer.view(count, -1)[index]
        if (scaled := self.rescale(mean, buffer.dtype)).data_ptr() != buffer.data_ptr():
            buffer.copy_(scaled)
        for _, part, carried in self._carried(layout, buffer):
            part.add_(carried)
        self.end_bucket(bucket)

    # --- at its end -------------------------------------------------------------------------------

    def numbers(self) -> list[int]:
        """What ranks combine by maximum, for ``take_numbers``."""
        now = self._pass
        flags = [now.overflows, not now.idle, *fingerprint(now.agreement)]
        norms = np.array([now.norms.get(name, 0.0) for name in self.means.names_with_state])
        bits = norms.view(np.int64).tolist()  # Positive floats have the order of their bits.
        return [*flags, *self._passes.findings(), *bits, *self.means.numbers()]

    def take_numbers(self, joined: list[int]) -> ArgumentError | None:
        """Returns an error, on all ranks, if they did not run the same loop."""
        numbers = iter(joined)
        overflows, some_rank_used_all, high, low = islice(numbers, 4)
        self._passes.agree(Findings(*islice(numbers, len(Findings._fields))))
        names = self.means.names_with_state
        norms = np.fromiter(islice(numbers, len(names)), np.int64).view(np.float64).tolist()
        self._pass.norms = {name: norm for name, norm in zip(names, norms, strict=True) if norm}
        self._pass.overflows = bool(overflows)
        if some_rank_used_all:
            self._pass.idle.clear()
        if high != -low:
            return ArgumentError(
                "ranks differ in their use of loss scaling, or in the gradients that this backward "
                "pass accumulates onto; call zero_grad() and step() on all ranks alike, and "
                "accumulate rank-local gradients under no_sync()"
            )
        return self.means.take_numbers(list(numbers), self._maximum)

    @property
    def advice(self) -> str:
        """What to add to the error of a method that has refused this rank's gradients."""
        if self._pass.may_overflow:  # The method then never sees a non-finite value.
            return ""
        return (
            ". With a GradScaler, call state.bind(scaler=scaler). If the loop skips non-finite "
            "steps itself, call state.set_loss_scale(1.0) first"
        )

    def end_pass(self, *, has_failed: bool) -> int:
        """Commit or roll back, and deliver the remaining buckets. Raises CollectiveError.

        Returns the bytes that the method has sent uncompressed after the pass.
        """
        is_active = bool(self._watch.used) or not self._is_ddp  # Under join, data may have run out.
        self._commit_or_roll_back(has_failed=has_failed)
        applied = not (has_failed or self.has_overflowed)
        parameters = self.names.parameters()
        return self.means.extension.end_step(parameters, applied=applied, is_active=is_active)

    def _commit_or_roll_back(self, *, has_failed: bool) -> None:
        now = self._pass
        self._pass = _Pass()
        self.has_overflowed = now.overflows
        unused = set() if has_failed else self._unused_everywhere(now)
        for name in unused:
            self.means.state.undo(name)
        self.means.end_step(applied=not (has_failed or now.overflows))
        if has_failed:
            self._passes.fail_pass()
            self._watch.end_pass(())
            return
        has_shards = self.holds_shards or not self._is_watched
        self._passes.end_pass(
            now.names,
            now.accumulating,
            overflows=now.overflows,
            unused=unused,
            norms=now.norms,
            nonzero=now.norms if self._is_watched else (),
            partial=now.names if has_shards else self.means.tensors.sliced_rows(),
        )
        for layout, buffer, done, writing in now.held:
            with writing():
                if now.overflows:
                    mark_overflow([buffer])
                elif unused:
                    self._leave_unchanged(unused, layout, buffer)
            done()
        self._watch.end_pass(now.names)

    def _unused_everywhere(self, now: _Pass) -> set[str]:
        if not now.idle or now.overflows:
            return set()
        used = self._maximum([name not in now.idle for name in now.names])
        return {name for name, is_used in zip(now.names, used, strict=True) if not is_used}

    def _leave_unchanged(self, unused: set[str], layout: Layout, buffer: Any) -> None:
        """With ``gradient_as_bucket_view`` the loop sees even the means that DDP drops."""
        for name, part in self.means.tensors.parts(layout, buffer).items():
            if name in unused:
                part.zero_()
        for name, part, carried in self._carried(layout, buffer):
            if name in unused:
                part.copy_(carried)


def mark_overflow(gradients: Iterable[torch.Tensor | None]) -> None:
    """Make gradients NaN, so that the loop skips the step although the overflow was elsewhere."""
    for gradient in gradients:
        if gradient is not None:
            _compat.values_of(gradient).fill_(math.nan)


def _is_finite(buffer: Any) -> bool:
    # The sum is fast, but may overflow although no element does.
    return math.isfinite(buffer.sum()) or bool(buffer.isfinite().all())
