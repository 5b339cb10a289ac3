"""Members of ``ShardedState`` from releases 0.1 and 0.2, which gradwire itself no longer calls."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from gradwire.torch import _compat
from gradwire.torch._comm.layout import (
    ALL_GATHER,
    ALL_REDUCE,
    REDUCE_SCATTER,
    BucketTensor,
    Layout,
    dtype_name,
)
from gradwire.torch._config.rules import Rules

Tensors = Sequence[tuple[Sequence[int], int]]  #: the shape and the rule's number of each tensor


class Released:
    """All ranks of a group make these calls alike."""

    @property
    def rules(self: Any) -> Rules:
        """The model's rules."""
        rules: Rules = self.options.rules
        return rules

    def run(self: Any, call: Callable[[], None]) -> None:
        """Make a call; a GradwireError in it ends the model's exchanges on all ranks."""
        with self._failing_together():
            call()

    def settle(self: Any) -> None:
        """Wait until all ranks have said how their last exchanges went; raise if one failed."""
        with self._failing_together():
            self._overlap.finish()
            for session in self._sessions.values():
                session.settle()

    def settle_after_backward(self: Any) -> None:
        """End a step when the backward pass that is running has ended."""
        self._end_reduction()

    def end_pass(self: Any) -> None:
        """``settle``, and count a step if gradients have been reduced since the last one."""
        self._end_pass()
        self.settle()

    def all_gather(
        self: Any, output: Any, source: Any, group: Any, tensors: Tensors, owner: int, plain: Any
    ) -> Any:
        """Start an all-gather, and return its work. plain: the uncompressed collective."""
        layout = _layout(ALL_GATHER, source, tensors, owner)
        layout = layout._replace(sends_deltas=self.options.gather == "delta")
        return self._all_gather(layout, output, source, group, plain)

    def reduce_scatter(
        self: Any,
        output: Any,
        source: Any,
        group: Any,
        op: Any,
        tensors: Tensors,
        owner: int,
        plain: Any,
    ) -> None:
        """Reduce-scatter without loss. plain: the uncompressed collective."""
        layout = _layout(REDUCE_SCATTER, source, tensors, owner)
        self._wait(self._reduce(layout, output, source, group, op, plain))
        self._end_reduction()

    def all_reduce(
        self: Any, tensor: Any, group: Any, op: Any, tensors: Tensors, owner: int
    ) -> None:
        """All-reduce without loss."""
        layout = _layout(ALL_REDUCE, tensor, tensors, owner)
        self._wait(self._reduce(layout, tensor, tensor, group, op, _compat.all_reduce))
        self._end_reduction()


def _layout(operation: str, data: torch.Tensor, tensors: Tensors, owner: int) -> Layout:
    own = tuple(BucketTensor(tuple(shape), group) for shape, group in tensors)
    return Layout(owner, dtype_name(data.dtype), own, operation=operation)
