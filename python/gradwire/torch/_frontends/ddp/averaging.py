"""Scaling gradients before they are summed, with the rounding of DDP without a hook.

DDP multiplies by the reciprocal of the number of ranks while it copies a gradient into its bucket,
and exchanges do the same after decoding. But it divides where it has nothing to copy
(``gradient_as_bucket_view``) or copies in one batch (``batched_grad_copy``), and under
``join(divide_by_initial_world_size=False)`` it counts only the ranks that still have data.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch

from gradwire.torch import _compat
from gradwire.torch._session.transfer import Divide, Maximum, Scale

#: The scale of a step's buckets, given their parameters and a collective.
StepScale = Callable[[Sequence[Any], Maximum], Scale]


def _scale(
    divisor: int, divided: frozenset[int], parameters: Sequence[Any], buffer: Any, divide: Divide
) -> None:
    """divided: ids of the parameters that DDP divides."""
    is_divided = [id(parameter) in divided for parameter in parameters]
    if buffer.layout != torch.strided or (is_divided and all(is_divided)):
        divide(buffer, divisor)
    elif any(is_divided):
        sizes = [parameter.numel() for parameter in parameters]
        width = buffer.numel() // max(sum(sizes), 1)  # 2 for complex parameters
        parts = buffer.split([width * size for size in sizes])
        for part, parameter in zip(parts, parameters, strict=True):
            _scale(divisor, divided, [parameter], part, divide)
    elif buffer.is_floating_point() or buffer.is_complex():
        buffer.mul_(1.0 / divisor)


class Averaging:
    """Follows a model's DDP options from step to step; without a model they are the defaults."""

    def __init__(self, model: Any, rank: int, world: int, matches_ddp: bool) -> None:
        """matches_ddp: the spec promises DDP's bits, so its rounding matters."""
        self._model = None if model is None else weakref.ref(model)
        self._rank, self._world, self._matches_ddp = rank, world, matches_ddp and world > 2
        self._was_in_bucket: dict[int, bool] = {}
        #: With lazy buckets, the order in which the latest backward pass has finished gradients.
        self._order: dict[int, int] = {}
        self._pass: int | None = None
        self._is_lazy = bool(_compat.ddp_option(model, "lazy_bucket_allocation"))
        self._handles = []
        if self._matches_ddp and _compat.ddp_option(model, "gradient_as_bucket_view"):
            trained = [p for p in model.parameters() if p.requires_grad]
            self._handles = [p.register_post_accumulate_grad_hook(self._note) for p in trained]

    def begin_step(self) -> StepScale:
        """Look at the model, on the thread of the backward pass, when its first bucket is ready.

        The result makes a collective at its first call, and only where ranks may differ.
        """
        ddp = _compat.ddp_of(self._model and self._model())
        counts = ddp is not None and _compat.divides_by_active_ranks(ddp)
        divided = self._divided(ddp) if counts or _rounds(self._world) else None
        if divided is None and not counts:
            return lambda *_: Scale(self._world)
        is_lazy = self._is_lazy and bool(self._handles)
        adopted = partial(_adopted, self._order, self._was_in_bucket)
        active = [0] * self._world
        active[self._rank] = int(not counts or _compat.backward_pass_id() is not None)
        joined: list[int] = []

        def scale(parameters: Sequence[Any], maximum: Maximum) -> Scale:
            joined[:] = joined or maximum([int(bool(divided) or is_lazy), *active])
            any_divides, divisor = joined[0], sum(joined[1:])
            if any_divides and _rounds(divisor):
                own = (divided or frozenset()) | (adopted(parameters) if is_lazy else set())
                return Scale(divisor, partial(_scale, divisor, own, parameters))
            return Scale(divisor)

        return scale

    def end_step(self) -> None:
        self._was_in_bucket = {}  # The step's buckets may still read the old one.

    def close(self) -> None:
        for handle in self._handles:
            handle.remove()

    def _divided(self, ddp: Any) -> frozenset[int] | None:
        if self._matches_ddp and getattr(ddp, "batched_grad_copy", False):
            return frozenset(map(id, ddp.parameters()))
        if not self._handles:
            return None
        noted = self._was_in_bucket
        return frozenset(id(p) for p in ddp.parameters() if noted.get(id(p), _is_in_bucket(p)))

    def _note(self, parameter: Any) -> None:
        """Runs just before DDP, which points every gradient at its bucket."""
        self._was_in_bucket[id(parameter)] = _is_in_bucket(parameter)
        if self._is_lazy:
            if self._pass != (current := _compat.backward_pass_id()):
                self._pass, self._order = current, {}
            self._order[id(parameter)] = len(self._order)


def _adopted(
    order: dict[int, int], was_in_bucket: dict[int, bool], parameters: Sequence[Any]
) -> set[int]:
    """A lazy bucket takes in the gradients that exist when its first parameter is ready.

    Unused parameters are ready as soon as the pass has its first gradient.
    """
    used = {order[id(p)]: id(p) for p in parameters if id(p) in order}
    first = min(used) if len(used) == len(parameters) else 0
    earlier = {id(p) for p in parameters if was_in_bucket.get(id(p), True)}
    return earlier | {used[first]} if first in used else earlier


def _is_in_bucket(parameter: Any) -> bool:
    return parameter.grad is not None and _compat.is_view(parameter.grad)


def _rounds(divisor: int) -> bool:
    return divisor.bit_count() != 1
