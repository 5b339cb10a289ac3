"""Resumes with the buckets of the saved run.

DDP starts with provisional buckets and rebuilds them once it has seen the order of the gradients.
Some methods' results depend on the buckets (who owns a sum, what a learned code spans), so until
then a resumed run regroups its gradients as the saved run had them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import NamedTuple

import torch

from gradwire.torch._layout import Layout, dtype_name
from gradwire.torch._lossy.facts import fingerprint

Plan = list[tuple[int, list[str]]]  #: index and parameter names of each bucket
#: Starts the exchange of a ``PendingMean``.
Start = Callable[[Layout, torch.Tensor, Callable[[], None]], None]
#: Returns the view of each tensor in a buffer.
Parts = Callable[[Layout, torch.Tensor], dict[str, torch.Tensor]]


class PendingMean(NamedTuple):
    layout: Layout
    buffer: torch.Tensor
    done: Callable[[], None]  #: to be called when the buffer holds the mean
    #: The context in which the buffer may be written to, such as the stream of a device.
    writing: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext


class Bucketing:
    def __init__(self, provisional_passes: int = 0) -> None:
        self.plan: Plan = []  #: of the last pass
        self._saved: Plan = []
        self._provisional_passes = provisional_passes
        self._has_provisional = provisional_passes > 0
        self._waiting: list[tuple[PendingMean, Start]] = []

    @property
    def may_regroup(self) -> bool:
        return self._has_provisional and bool(self._saved)

    def resume(self, plan: Plan) -> None:
        self.plan = self._saved = plan

    def begin_pass(self, maximum: Callable[[list[int]], list[int]]) -> None:
        self.plan = []
        if self._provisional_passes:
            self._provisional_passes -= 1
            high, low = maximum(fingerprint(repr(self._saved)))
            if high == -low:
                return
        self._saved = []

    def add(self, bucket: PendingMean, start: Start) -> None:
        if self._saved:
            self._waiting.append((bucket, start))
        else:
            self._start(bucket, start)

    def flush(self, parts_of: Parts) -> None:
        waiting, self._waiting = self._waiting, []
        for bucket in _regroup([bucket for bucket, _ in waiting], self._saved, parts_of):
            self._start(bucket, waiting[-1][1])

    def note(self, layout: Layout) -> None:
        self.plan.append((layout.bucket, list(layout.names)))

    def note_unchanged(self, layout: Layout) -> Plan:
        """``note`` for a bucket that is not regrouped. Returns the plan that it stands in for."""
        self.plan = self._saved or [*self.plan, (layout.bucket, list(layout.names))]
        return self._saved

    def _start(self, bucket: PendingMean, start: Start) -> None:
        self.note(bucket.layout)
        start(bucket.layout, bucket.buffer, bucket.done)


def _regroup(buckets: list[PendingMean], plan: Plan, parts_of: Parts) -> list[PendingMean]:
    """Return copies that follow the plan, or the buckets themselves if the model has changed."""
    parts = {name: part for b in buckets for name, part in parts_of(b.layout, b.buffer).items()}
    if sorted(parts) != sorted(name for _, names in plan for name in names):
        return buckets
    if any(len({parts[name].dtype for name in names}) != 1 for _, names in plan):
        return buckets
    tensors = {n: t for b in buckets for n, t in zip(b.layout.names, b.layout.tensors, strict=True)}
    copies: list[tuple[Layout, torch.Tensor]] = []
    for index, names in plan:
        buffer = torch.cat([parts[name] for name in names])
        dtype = dtype_name(buffer.dtype)
        layout = Layout(index, dtype, tuple(tensors[n] for n in names), False, tuple(names))
        copies.append((layout._replace(is_split=buckets[0].layout.is_split), buffer))
    remaining = len(copies)

    def done() -> None:
        nonlocal remaining
        remaining -= 1
        if remaining:
            return
        for copy in copies:
            for name, mean in parts_of(*copy).items():
                parts[name].copy_(mean)
        for bucket in buckets:
            bucket.done()

    return [PendingMean(*copy, done) for copy in copies]
