"""``ShardedOptimizer`` under PyTorch's ``Join``, for ranks with different numbers of batches.

A rank that has run out of data still owns shards. So the active ranks tell it each of their calls,
with the options that their schedulers have set, and it makes the same call without gradients.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.algorithms.join import Join, JoinHook

from gradwire.errors import ArgumentError


class _Call(NamedTuple):
    name: str
    arguments: tuple[float | None, ...]
    options: list[dict[str, Any]]  #: of the parameter groups


class UnevenInputs(JoinHook):  # type: ignore[misc]
    def __init__(self, optimizer: Any, options: dict[str, Any]) -> None:
        """options: the keyword arguments of ``Join``."""
        if not options.get("divide_by_initial_world_size", True):
            raise ArgumentError(
                "Join(divide_by_initial_world_size=False): ShardedOptimizer always divides by the "
                "number of all ranks; scale the loss instead"
            )
        self.has_joined = False
        self._optimizer = optimizer
        self._has_notified = False  # Join, in this iteration

    def announce(self, name: str, *arguments: float | None) -> None:
        """Call it on an active rank before ``clip_grad_norm_`` or ``step``."""
        optimizer = self._optimizer
        if self.has_joined or not optimizer._join_config.enable:
            return
        if not self._has_notified and (work := Join.notify_join_context(optimizer)) is not None:
            work.wait()
        self._has_notified = name != "step"
        options = [
            {key: _on_cpu(value) for key, value in group.items() if key != "params"}
            for group in optimizer.param_groups
        ]
        self._share(_Call(name, arguments, options))

    def main_hook(self) -> None:
        """Follow the active ranks through one iteration."""
        optimizer, self.has_joined = self._optimizer, True
        optimizer.zero_grad()
        while (call := self._share(None)).name != "step":
            optimizer.clip_grad_norm_(*call.arguments)
        for group, options in zip(optimizer.param_groups, call.options, strict=True):
            for key, value in options.items():
                if isinstance(group.get(key), torch.Tensor):
                    group[key].copy_(value)
                else:
                    group[key] = value
        with torch.no_grad():
            optimizer._step(*call.arguments)

    def post_hook(self, is_last_joiner: bool) -> None:
        self._optimizer._uneven = None

    def _share(self, own: _Call | None) -> _Call:
        group = self._optimizer.join_process_group
        calls: list[_Call | None] = [None] * group.size()
        dist.all_gather_object(calls, own, group)
        return next(filter(None, calls))


def _on_cpu(value: object) -> object:
    return value.cpu() if isinstance(value, torch.Tensor) else value
