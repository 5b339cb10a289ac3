"""What ``ShardedState.exchanges`` of release 0.1 returns, which gradwire itself no longer uses."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import torch

from gradwire.errors import GradwireError, TransportError
from gradwire.torch._frontends.fsdp.collectives import ERROR_HINT
from gradwire.torch._layout import (
    ALL_GATHER,
    ALL_REDUCE,
    REDUCE_SCATTER,
    BucketTensor,
    Layout,
    dtype_name,
)
from gradwire.torch._session.session import Session

Result = TypeVar("Result")
Tensors = Sequence[tuple[Sequence[int], int]]  #: the shape and the rule's number of each tensor


class GroupCollectives:
    """Blocking, lossless collectives over one group, whose ranks all make the same calls."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self.options, self.world = session.options, session.world
        self.consequence = ERROR_HINT

    @property
    def error(self) -> GradwireError | None:
        """The failure that every further call raises."""
        return self._session.error

    def reduce_scatter(self, output: Any, source: Any, tensors: Tensors, average: bool) -> None:
        """source: a shard for each rank, which is overwritten. tensors: of one shard."""
        layout = layout_of(REDUCE_SCATTER, source, tensors)
        self._session.wait(self._session.start(layout, source, output, average=average))

    def all_gather(
        self, output: Any, source: Any, tensors: Tensors, series: int | None = None
    ) -> None:
        """series: all-gathers with the same number send the difference from the previous one."""
        layout = layout_of(ALL_GATHER, source, tensors, series or 0)
        layout = layout._replace(sends_deltas=series is not None)
        output.view(self.world, -1)[self._session.rank].copy_(source)
        self._session.wait(self._session.start(layout, output))

    def all_reduce(self, tensor: Any, tensors: Tensors, average: bool) -> None:
        """Sum or average in place."""
        layout = layout_of(ALL_REDUCE, tensor, tensors)
        self._session.wait(self._session.start(layout, tensor, average=average))

    def call(self, where: str, function: Callable[[Any], Result]) -> Result:
        """Make a call; an exception in it ends the exchanges of all ranks."""
        return self._session.call(where, function)

    def settle(self) -> None:
        """Raise unless the last collective has succeeded on all ranks."""
        self._session.settle()

    def leave(self) -> None:
        """Disconnect, so that no peer waits for this rank."""
        self._session.abort(TransportError("this rank has left the group"))


def layout_of(operation: str, data: torch.Tensor, tensors: Tensors, owner: int = 0) -> Layout:
    own = tuple(BucketTensor(tuple(shape), group) for shape, group in tensors)
    return Layout(owner, dtype_name(data.dtype), own, operation=operation)
