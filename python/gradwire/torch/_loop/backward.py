"""``BackwardPass``: takes one pass's buckets through a lossy method, and settles its state.

Error feedback assumes that each gradient is compressed once and each mean is applied. Loops break
both. Without ``no_sync`` a bucket still contains the means of earlier micro-batches: they are
subtracted before the exchange and added after it. A GradScaler skips steps, DDP drops the
means of parameters that no rank used, and loops discard passes (see ``passes.py``): there the state
is rolled back.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from functools import partial

import numpy as np
import torch

from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._layout import ALL_REDUCE, Layout
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._loop.votes import ABSTENTION, EndVote, JoinVote
from gradwire.torch._lossy import shared_state
from gradwire.torch._lossy.bucketing import PendingMean, Start
from gradwire.torch._lossy.facts import fingerprint

# A mean whose elements are smaller than these may look like zeros in ``.grad``: float16 rounds
# them to zero, and for the other dtypes the squares in PyTorch's norm underflow.
_LEAST_HALF = 2.0**-24
_LEAST_FLOAT = 2.0**-50
_LARGEST_NORM = 1e100  # It stands for infinity, so that differences of norms stay numbers.


class BackwardPass:
    """It belongs to the communication thread. A step without lossy buckets skips ``begin``."""

    def __init__(self, lossy: LossyReducer, maximum: Callable[[list[int]], list[int]]) -> None:
        """maximum: a collective."""
        self._lossy, self._means, self._maximum = lossy, lossy.means, maximum
        self.overflows = False  #: This holds for this rank at first, and for all after the vote.
        self._may_overflow = False  # Non-finite gradients skip the step instead of failing it.
        # This tells for each parameter that accumulates whether an earlier micro-batch overflowed.
        self._accumulating: dict[str, bool] = {}
        self._agreement = ""
        self._names: list[str] = []
        self._idle: set[str] = set()  # This rank has not used these parameters.
        # These are the norms of the nonzero means: first this rank's, and then those of all ranks.
        self._norms: dict[str, float] = {}
        self._held: list[PendingMean] = []  # These wait until all ranks' findings are known.

    def begin(self) -> None:
        """Act on what the loop has done since the last pass."""
        lossy, watch = self._lossy, self._lossy.watch
        lossy.scale.begin_pass()
        lossy.bucketing.begin_pass(self._maximum)
        if lossy.is_starting and not self._means.is_stateless:
            self._align_loaded_states()
        lossy.is_starting = False
        parameters = lossy.names.parameters()
        has_joined = _compat.may_have_joined_ranks(lossy.model and lossy.model())
        maximum = self._maximum if lossy.is_watched and not has_joined else None
        accumulating = lossy.passes.begin_pass(parameters, maximum, lossy.holds_shards)
        if not (is_scaled := lossy.scale.divisor is not None):  # The method must then see NaN.
            watch.carried = {n: c for n, c in watch.carried.items() if not accumulating.get(n)}
            accumulating = {n: False for n, overflowed in accumulating.items() if not overflowed}
        self._may_overflow, self._accumulating = is_scaled, accumulating
        if has_joined:
            self._follow_active_ranks()
        else:
            carried = {} if self._means.may_drift else watch.carried
            seen = sorted((name, gradient.extremes) for name, gradient in carried.items())
            self._agreement = repr((is_scaled, sorted(accumulating), seen))
        lossy.passes.end_last_step(parameters, accumulating, self._maximum)
        self._means.begin_step(lossy.scale.growth)

    def _align_loaded_states(self) -> None:
        self._lossy.passes.align(self._maximum)
        # A repair would not reach the copies of a parameter in other groups.
        if not self._lossy.unclipped and self._means.shared.repair(self._maximum):
            self._means.advice.warn(shared_state.REPAIRED)

    def _follow_active_ranks(self) -> None:
        """A rank that has run out of data sees no loop, but its replicated state must keep up."""
        overrides, names = self._lossy.momentum.overrides, sorted(self._lossy.names.parameters())
        own = JoinVote(self._may_overflow, self._accumulating, overrides)
        cast = own if self._lossy.watch.used else ABSTENTION
        joined = JoinVote.of(self._maximum(cast.numbers(names)), names)
        self._may_overflow = joined.may_overflow
        self._accumulating.update(joined.accumulating)
        overrides.update(joined.momentum)

    # --- its buckets ------------------------------------------------------------------------------

    def reduce(self, bucket: PendingMean, start: Start) -> None:
        """Replace a bucket's values on the host by their lossy mean, and then call its ``done``."""
        layout = self._begin_bucket(bucket.layout)
        for name, part, carried in self._carried(layout, bucket.buffer):
            part.zero_() if self._accumulating.get(name) else part.sub_(carried)
        buffer = bucket.buffer.to(getattr(torch, layout.dtype))
        if self._may_overflow and not _is_finite(buffer.div_(self._loss_scale)):
            self.overflows = True
            buffer.zero_()
        reduced = partial(self._reduced, bucket, buffer)
        self._lossy.bucketing.add(PendingMean(layout, buffer, reduced), start)

    def begin_stream(self, layout: Layout) -> Layout:
        """Begin a bucket that comes in chunks. Returns the layout for ``add`` and the exchange."""
        self._lossy.bucketing.note(layout)
        return self._begin_bucket(layout)

    def add(self, layout: Layout, dtype: torch.dtype, chunk: np.ndarray) -> None:
        loss_scale = self._loss_scale if self._may_overflow else None
        self.overflows |= not self._means.buckets.add(layout, dtype, chunk, loss_scale)

    def widens(self, layout: Layout) -> bool:
        """Tell whether a bucket becomes float32, because its unscaled values would underflow."""
        return self._may_overflow and layout.dtype == "float16"

    def rescale(self, means: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        """Return means times the loss scale, in the gradients' dtype and in the same memory."""
        if self._may_overflow:
            means.mul_(self._loss_scale)
        if means.dtype != dtype:
            means = means.view(dtype)[: len(means)].copy_(means.to(dtype))
            self.overflows |= not _is_finite(means)
        return means

    def end_bucket(self, bucket: PendingMean) -> None:
        """Call it when the buffer holds the mean."""
        names = bucket.layout.names
        norms = self._means.buckets.take_norms(names)
        is_half = bucket.buffer.dtype == torch.float16
        least = _LEAST_HALF / self._loss_scale if is_half else _LEAST_FLOAT
        for name, shape in zip(names, bucket.layout.shapes, strict=True):
            if norms.get(name, 0.0) > least * math.sqrt(math.prod(shape)):
                self._norms[name] = min(norms[name], _LARGEST_NORM)
        if self._lossy.is_followed:
            self._lossy.passes.note_means(names, norms)
        if self._lossy.is_ddp and (self._may_overflow or not self._idle.isdisjoint(names)):
            self._held.append(bucket)
        else:
            bucket.done()

    @property
    def advice(self) -> str:
        """What to add to the error of a method that has refused this rank's gradients."""
        if self._may_overflow:  # The method then never sees a non-finite value.
            return ""
        return (
            ". With a GradScaler, call state.bind(scaler=scaler). If the loop skips non-finite "
            "steps itself, call state.set_loss_scale(1.0) first"
        )

    @property
    def _loss_scale(self) -> float:
        return self._lossy.scale.divisor or 1.0

    def _begin_bucket(self, layout: Layout) -> Layout:
        lossy, overrides = self._lossy, self._lossy.momentum.overrides
        if self.widens(layout):
            layout = layout._replace(dtype="float32")
        self._names += layout.names
        self._idle.update(filter(lossy.watch.is_idle, layout.names))
        self._means.buckets.bucket(layout)  # This creates the state of its tensors.
        if lossy.is_followed:
            lossy.passes.watch(layout.names)
        for name in layout.names:
            accumulates = name in self._accumulating
            is_idle = name in self._idle
            lossy.passes.begin_tensor(name, accumulates, self._may_overflow)
            if accumulates or is_idle or name in overrides:
                momentum, nesterov = overrides.get(name, (None, False))
                self._means.state.adjust(name, accumulates, momentum, nesterov, is_idle)
        return layout

    def _carried(
        self, layout: Layout, buffer: torch.Tensor
    ) -> Iterator[tuple[str, torch.Tensor, torch.Tensor]]:
        """Yield each tensor of a bucket that holds earlier micro-batches' means, and those."""
        if self._lossy.is_ddp and (carried := self._lossy.watch.carried):
            own = self._means.tensors.own_elements(layout)
            for name, part in self._means.tensors.parts(layout, buffer).items():
                if name in carried:
                    yield name, part, carried[name].values[own[name]]

    def _reduced(self, bucket: PendingMean, mean: torch.Tensor) -> None:
        layout = bucket.layout
        buffer = bucket.buffer
        if layout.operation != ALL_REDUCE:  # Only this rank's shard has means.
            among_ranks = self._means.rank, self._means.world
            index, count = self._means.place if layout.is_split else among_ranks
            mean = mean.view(count, -1)[index]
            buffer = buffer.view(count, -1)[index]
        if (scaled := self.rescale(mean, buffer.dtype)).data_ptr() != buffer.data_ptr():
            buffer.copy_(scaled)
        for _, part, carried in self._carried(layout, buffer):
            part.add_(carried)
        self.end_bucket(bucket)

    # --- its end ----------------------------------------------------------------------------------

    def flush(self) -> None:
        """Call it after the last bucket."""
        self._lossy.bucketing.flush(self._means.tensors.parts)

    def vote(self) -> list[int]:
        """Return what the ranks combine by maximum, for ``take_votes``."""
        loop, negated_loop = fingerprint(self._agreement)
        return EndVote(
            overflows=self.overflows,
            has_used_all=not self._idle,
            loop=loop,
            negated_loop=negated_loop,
            findings=self._lossy.passes.findings(),
            norms=[self._norms.get(name, 0.0) for name in self._means.names_with_state],
            method=self._means.vote(),
        ).numbers()

    def take_votes(self, numbers: list[int]) -> ArgumentError | None:
        """Returns an error, on all ranks, if they did not run the same loop."""
        names = self._means.names_with_state
        joined = EndVote.of(numbers, len(names))
        self._lossy.passes.agree(joined.findings)
        self._norms = {name: norm for name, norm in zip(names, joined.norms, strict=True) if norm}
        self.overflows = joined.overflows
        if joined.has_used_all:
            self._idle.clear()
        if joined.loop != -joined.negated_loop:
            return ArgumentError(
                "ranks differ in their use of loss scaling, or in the gradients that this backward "
                "pass accumulates onto; call zero_grad() and step() on all ranks alike, and "
                "accumulate rank-local gradients under no_sync()"
            )
        return self._means.take_votes(joined.method, self._maximum)

    def end(self, *, has_failed: bool) -> int:
        """Commit or roll back, and deliver the remaining buckets. Raises CollectiveError.

        Returns the bytes that the method has sent uncompressed after the pass.
        """
        lossy = self._lossy
        is_active = bool(lossy.watch.used) or not lossy.is_ddp  # Under join, data may have run out.
        self._commit_or_roll_back(has_failed=has_failed)
        applied = not (has_failed or self.overflows)
        parameters = lossy.names.parameters()
        return self._means.extension.end_step(parameters, applied=applied, is_active=is_active)

    def _commit_or_roll_back(self, *, has_failed: bool) -> None:
        lossy = self._lossy
        held, self._held = self._held, []  # Their callbacks refer to this object.
        lossy.has_overflowed = self.overflows
        unused = set() if has_failed else self._unused_everywhere()
        for name in unused:
            self._means.state.undo(name)
        self._means.end_step(applied=not (has_failed or self.overflows))
        if has_failed:
            lossy.passes.fail_pass()
            lossy.watch.end_pass(())
            return
        has_shards = lossy.holds_shards or not lossy.is_watched
        lossy.passes.end_pass(
            self._names,
            self._accumulating,
            overflows=self.overflows,
            unused=unused,
            norms=self._norms,
            nonzero=self._norms if lossy.is_watched else (),
            partial=self._names if has_shards else self._means.tensors.sliced_rows(),
        )
        for layout, buffer, done, writing in held:
            with writing():
                if self.overflows:
                    mark_overflow([buffer])
                elif unused:
                    self._leave_unchanged(unused, layout, buffer)
            done()
        lossy.watch.end_pass(self._names)

    def _unused_everywhere(self) -> set[str]:
        if not self._idle or self.overflows:
            return set()
        used = self._maximum([name not in self._idle for name in self._names])
        return {name for name, is_used in zip(self._names, used, strict=True) if not is_used}

    def _leave_unchanged(self, unused: set[str], layout: Layout, buffer: torch.Tensor) -> None:
        """With ``gradient_as_bucket_view`` the loop sees even the means that DDP drops."""
        for name, part in self._means.tensors.parts(layout, buffer).items():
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


def _is_finite(buffer: torch.Tensor) -> bool:
    # The sum is fast, but may overflow although no element does.
    return math.isfinite(buffer.sum()) or bool(buffer.isfinite().all())
