"""Members of ``ShardedState`` from releases 0.1 and 0.2, which gradwire itself no longer calls."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch.distributed as dist

from gradwire.torch import _compat
from gradwire.torch._config.rules import Parameters, Rules
from gradwire.torch._frontends.fsdp.released_group import GroupCollectives, Tensors, layout_of
from gradwire.torch._layout import ALL_GATHER, ALL_REDUCE, REDUCE_SCATTER


class Released:
    """All ranks of a group make these calls alike."""

    @property
    def rules(self: Any) -> Rules:
        """The model's rules."""
        rules: Rules = self.options.rules
        return rules

    def join_groups(
        self: Any, groups: Iterable[Any], probe: object, parameters: Parameters
    ) -> None:
        """Connect further process groups for ``exchanges``. probe: is ignored.

        parameters: returns those of the model, and is called only if there are rules.
        """
        arguments = self._arguments._replace(parameters=parameters)
        for group in groups:
            ranks = tuple(dist.get_process_group_ranks(group))
            if len(ranks) > 1 and ranks not in self._collectives.sessions:
                self._collectives.open(group, arguments, lambda _: None).options.rules.release()

    def exchanges(self: Any, group: Any, tensor: Any, name: str) -> GroupCollectives | None:
        """Return the collectives that compress a tensor in a group. name: is ignored.

        None means that the caller makes a plain collective, whose bytes this call counts.
        """
        session = self._collectives.sessions.get(tuple(dist.get_process_group_ranks(group)))
        if session is not None and session.codes(tensor):
            return GroupCollectives(session)
        self._counters.add_plain(tensor.nbytes, 0.0)
        return None

    def run(self: Any, call: Callable[[], None]) -> None:
        """Make a call; a GradwireError in it ends the model's exchanges on all ranks."""
        with self._collectives.failing_together():
            call()

    def settle(self: Any) -> None:
        """Wait until all ranks have said how their last exchanges went; raise if one failed."""
        with self._collectives.failing_together():
            self._collectives.overlap.finish()
            for session in self._collectives.sessions.values():
                session.settle()

    def settle_after_backward(self: Any) -> None:
        """End a step when the backward pass that is running has ended."""
        self._collectives.end_reduction()

    def end_pass(self: Any) -> None:
        """``settle``, and count a step if gradients have been reduced since the last one."""
        self._collectives.end_pass()
        self.settle()

    def all_gather(
        self: Any, output: Any, source: Any, group: Any, tensors: Tensors, owner: int, plain: Any
    ) -> Any:
        """Start an all-gather, and return its work. plain: the uncompressed collective."""
        layout = layout_of(ALL_GATHER, source, tensors, owner)
        layout = layout._replace(sends_deltas=self.options.gather == "delta")
        return self._collectives.all_gather(layout, output, source, group, plain)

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
        layout = layout_of(REDUCE_SCATTER, source, tensors, owner)
        self._collectives.wait(self._collectives.reduce(layout, output, source, group, op, plain))
        self._collectives.end_reduction()

    def all_reduce(
        self: Any, tensor: Any, group: Any, op: Any, tensors: Tensors, owner: int
    ) -> None:
        """All-reduce without loss."""
        layout = layout_of(ALL_REDUCE, tensor, tensors, owner)
        self._collectives.wait(
            self._collectives.reduce(layout, tensor, tensor, group, op, _compat.all_reduce)
        )
        self._collectives.end_reduction()
