"""``BackwardPass``: takes one pass's buckets through a lossy method, and settles its state.

``src/training/pass.h`` prepares each bucket, and ``loop.h`` decides what the pass leaves behind. A
GradScaler skips steps, DDP drops the means of parameters that no rank used, and loops discard
passes: there the state is rolled back.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence, Set
from functools import partial

import numpy as np
import torch

from gradwire import _core
from gradwire.dtypes import parse_dtype
from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._layout import ALL_REDUCE, Layout
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._loop.votes import EndVote
from gradwire.torch._lossy import shared_state
from gradwire.torch._lossy.bucketing import PendingMean, Start
from gradwire.torch._lossy.facts import fingerprint

_Elements = tuple[str, np.ndarray]  #: a dtype and bytes


class BackwardPass:
    """One thread uses it at a time. A step without lossy buckets skips ``begin``."""

    def __init__(
        self,
        lossy: LossyReducer,
        maximum: Callable[[Sequence[int]], list[int]],
        idle: Set[str] = frozenset(),
    ) -> None:
        """maximum: a collective. idle: what this rank has not used, if no hook finds that."""
        self._known_idle = idle
        self._lossy, self._means, self._maximum = lossy, lossy.means, maximum
        self._passes, self._loop = lossy.passes, lossy.passes.loop
        self._pass = _core.Pass()
        self._agreement = ""
        self._factor = 1.0  # of the means on a device
        self._vote: list[int] = []  # This is the core's, of all ranks.
        self._names: list[str] = []
        self._idle: set[str] = set()  # This rank has not used these parameters.
        self._held: list[PendingMean] = []  # These wait until all ranks' findings are known.

    def begin(self) -> None:
        """Act on what the loop has done since the last pass."""
        lossy, watch = self._lossy, self._lossy.watch
        lossy.scale.begin_pass()
        lossy.bucketing.begin_pass(self._maximum)
        may_have_loaded = lossy.is_starting and not self._means.is_stateless
        lossy.is_starting = False
        # A repair would not reach the copies of a parameter in other groups.
        if may_have_loaded and not lossy.has_copies and self._means.shared.repair(self._maximum):
            self._means.warn(shared_state.REPAIRED)
        may_have_joined = _compat.may_have_joined_ranks(lossy.model and lossy.model())
        lossy.has_followed = may_have_joined and not watch.used
        self._pass = self._loop.begin_pass(
            self._maximum,
            lossy.scale.divisor,
            holds_shards=lossy.holds_shards,
            may_have_loaded=may_have_loaded,
            may_have_joined=may_have_joined,
            has_joined=lossy.has_followed,
            rank=self._means.rank,
        )
        accumulating = {self._passes.names[t] for t in self._pass.accumulating}
        watch.carried = {n: c for n, c in watch.carried.items() if n in accumulating}
        if not may_have_joined:
            carried = {} if self._means.may_drift else watch.carried
            seen = sorted((name, gradient.extremes) for name, gradient in carried.items())
            self._agreement = repr((self._may_overflow, sorted(accumulating), seen))
        self._means.begin_step()

    @property
    def overflows(self) -> bool:
        """This holds for this rank at first, and for all after the vote."""
        return self._pass.overflows

    def note_overflow(self, overflows: bool) -> None:
        if overflows:
            self._pass.note_overflow()

    # --- its buckets ------------------------------------------------------------------------------

    def reduce(self, bucket: PendingMean, start: Start) -> None:
        """Replace a bucket's values on the host by their lossy mean, and then call its ``done``."""
        layout = self._begin_bucket(bucket.layout)
        buffer = bucket.buffer
        if layout.dtype != bucket.layout.dtype:
            buffer = torch.empty_like(buffer, dtype=torch.float32)
        self._pass.prepare(_elements(bucket.buffer), self._carried(layout), _elements(buffer))
        reduced = partial(self._reduced, bucket, buffer)
        self._lossy.bucketing.add(PendingMean(layout, buffer, reduced), start)

    def begin_stream(self, layout: Layout) -> Layout:
        """Begin a bucket that comes in chunks. Returns the layout for ``add`` and the exchange."""
        self._lossy.bucketing.note(layout)
        return self._begin_bucket(layout)

    def begin_on_device(
        self,
        layout: Layout,
        bucket: _core.SparseBucket,
        values: torch.Tensor,
        factor: float,
        number: int,
    ) -> Callable[[], None]:
        """Begin a whole bucket, whose means are multiplied by the factor.

        Returns the call that hands it to the kernels, and that may be repeated after a LimitError.
        """
        layout, self._factor = self._begin_bucket(layout), factor
        self._means.buckets.round_as_in(self._lossy.bucketing.note_unchanged(layout), layout)
        earlier, numbers = self._lossy.watch.carried, self._passes.numbers
        has_overflowed = self._pass.accumulating if earlier else {}
        carried = [
            (index, _on_device(earlier[name].values), has_overflowed[numbers[name]])
            for index, name in enumerate(layout.names)
            if name in earlier
        ]
        return partial(
            self._means.buckets.begin_on_device,
            layout,
            bucket,
            values=_on_device(values),
            carried=carried,
            loss_scale=self._pass.loss_scale,
            factor=factor,
            number=number,
        )

    def end_on_device(self, mean: PendingMean, bucket: _core.SparseBucket) -> None:
        self.note_overflow(bucket.overflows)
        norms = {mean.layout.names[i]: self._factor * norm for i, norm in bucket.mean_norms()}
        self.end_bucket(mean, norms)

    def add(self, layout: Layout, dtype: torch.dtype, chunk: np.ndarray) -> None:
        self.note_overflow(not self._means.buckets.add(layout, dtype, chunk, self._pass.loss_scale))

    def widens(self, layout: Layout) -> bool:
        """Tell whether a bucket becomes float32, because its unscaled values would underflow."""
        return self._pass.widens(parse_dtype(layout.dtype))

    def rescale(self, means: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
        """Return means times the loss scale, in the gradients' dtype and in the same memory."""
        scaled = means.view(dtype)[: len(means)]
        self._pass.restore(_elements(means), [], _elements(scaled))
        return scaled

    def end_bucket(self, bucket: PendingMean, norms: dict[str, float] | None = None) -> None:
        """Call it when the buffer holds the mean."""
        names = bucket.layout.names
        norms = self._means.buckets.take_norms(names) if norms is None else norms
        means = [(self._passes.numbers[name], norm) for name, norm in norms.items()]
        dtype = "f16" if bucket.buffer.dtype == torch.float16 else "f32"
        self._loop.end_bucket(self._passes.numbers_of(names), means, dtype)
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
    def _may_overflow(self) -> bool:
        return self._pass.loss_scale is not None

    def _begin_bucket(self, layout: Layout) -> Layout:
        if self.widens(layout):
            layout = layout._replace(dtype="float32")
        self._names += layout.names
        idle = [*self._lossy.watch.idle(layout.names), *(self._known_idle & {*layout.names})]
        self._idle.update(idle)
        self._means.buckets.bucket(layout)  # This creates the state of its tensors.
        numbers_of = self._passes.numbers_of
        self._loop.begin_bucket(numbers_of(layout.names), numbers_of(idle))
        return layout

    def _carried(self, layout: Layout) -> list[tuple[int, int, _Elements]]:
        """Return the number, the first element and the earlier mean of each tensor with one."""
        carried, found, first = self._lossy.watch.carried, [], 0
        for name, own in self._means.tensors.own_elements(layout).items() if carried else ():
            if name in carried:
                found.append(
                    (self._passes.numbers[name], first, _elements(carried[name].values[own]))
                )
            first += own.stop - own.start
        return found

    def _reduced(self, bucket: PendingMean, mean: torch.Tensor) -> None:
        layout = bucket.layout
        buffer = bucket.buffer
        if layout.operation != ALL_REDUCE:  # Only this rank's shard has means.
            among_ranks = self._means.rank, self._means.world
            index, count = self._means.place if layout.is_split else among_ranks
            mean = mean.view(count, -1)[index]
            buffer = buffer.view(count, -1)[index]
        self._pass.restore(_elements(mean), self._carried(layout), _elements(buffer))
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
            core=self._loop.vote(compares_runs=self._lossy.is_ddp),
            method=self._means.vote(),
        ).numbers()

    def take_votes(self, numbers: list[int]) -> ArgumentError | None:
        """Returns an error, on all ranks, if they did not run the same loop."""
        joined = EndVote.of(numbers)
        self._vote, refusal = joined.core, _core.refusal_of(joined.core)
        self.note_overflow(joined.overflows)
        if joined.has_used_all:
            self._idle.clear()
        if joined.loop != -joined.negated_loop:
            return ArgumentError(
                "ranks differ in their use of loss scaling, or in the gradients that this backward "
                "pass accumulates onto; call zero_grad() and step() on all ranks alike, and "
                "accumulate rank-local gradients under no_sync()"
            )
        error = self._means.take_votes(joined.method, self._maximum)
        return ArgumentError(refusal) if refusal and error is None else error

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
        has_shards = lossy.holds_shards or not self._passes.is_watched
        sliced = self._names if has_shards else self._means.tensors.sliced_rows()
        self._loop.end_pass(
            self._vote,
            has_failed,
            self.overflows,
            self._passes.numbers_of(unused),
            self._passes.numbers_of(sliced),
            self._means.buckets.facts.keep,
            self._means.led_delays,
        )
        self._means.set_learning_rate_ratio(1.0)  # It was of this step alone.
        self._passes.log_warnings()
        if has_failed:
            lossy.watch.end_pass(())
            return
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
        carried, own = self._lossy.watch.carried, self._means.tensors.own_elements(layout)
        for name, part in self._means.tensors.parts(layout, buffer).items():
            if name in unused and name in carried:
                part.copy_(carried[name].values[own[name]])
                if part.is_cuda:  # They are freed next, and belong to the backward pass's stream.
                    carried[name].values.record_stream(torch.cuda.current_stream(part.device))
            elif name in unused:
                part.zero_()


def mark_overflow(gradients: Iterable[torch.Tensor | None]) -> None:
    """Make gradients NaN, so that the loop skips the step although the overflow was elsewhere."""
    for gradient in gradients:
        if gradient is not None:
            _compat.values_of(gradient).fill_(math.nan)


def _on_device(values: torch.Tensor) -> tuple[int, str]:
    return values.data_ptr(), parse_dtype(values.dtype)


def _elements(values: torch.Tensor) -> _Elements:
    return parse_dtype(values.dtype), values.view(torch.uint8).numpy()
