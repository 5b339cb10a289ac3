"""Reducing a ShardedOptimizer's gradients during the backward pass.

An optimizer is not told which backward pass is the last before its step, nor whether gradients will
be edited. So this predicts that a step is like the one before, and ``step()`` checks every gradient
against what was sent. A bucket that differs on any rank is reduced again, so results never depend
on the prediction.
"""

from __future__ import annotations

import threading
import weakref
from collections import Counter
from collections.abc import Callable
from typing import Any

import torch

from gradwire.torch import _compat
from gradwire.torch._comm import finalizers
from gradwire.torch._frontends.zero.owned import Bucket
from gradwire.torch._lossy.hashes import hash_of

_PAUSE = 100  # steps without overlap after a wrong prediction


class EarlyReduction:
    """A bucket's reduce-scatter. Gradients are packed when the window has room, to bound memory."""

    def __init__(self, bucket: Bucket, is_early: bool) -> None:
        self._bucket, self._is_early = bucket, is_early
        self._gradients = bucket.gradients()
        self._lock = threading.Lock()
        self._sent_hash: int | torch.Tensor | None = None
        # On a device they are packed now, on the caller's stream.
        is_lazy = bucket.is_dense() and bucket.parameters()[0].is_cpu
        self.mean = bucket.reduce(self._pack if is_lazy else self._pack())

    def is_current(self) -> bool:
        """Tell whether the result is that of the gradients as they are now.

        Compares values, since edits through ``.data`` or NumPy leave no other trace.
        """
        if not self._bucket.is_dense():
            return False
        with self._lock:
            if self._sent_hash is None:
                self._gradients = self._bucket.gradients()
                return True
        return bool(self._sent_hash == hash_of(self._bucket.pack(self._bucket.gradients())))

    def _pack(self) -> Any:
        with self._lock:
            packed, self._gradients = self._bucket.pack(self._gradients), []
            if self._is_early:
                self._sent_hash = hash_of(packed)
        return packed


class EarlyReductions:
    """Starts reductions from gradient hooks, in an order that the ranks have agreed on."""

    def __init__(self, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        self._buckets: list[Bucket] = []
        self._order: list[int] = []  # of the buckets that may start early
        self._started: dict[int, EarlyReduction] = {}
        self._seen: Counter[int] = Counter()  # accumulations into each bucket
        self._expected: Counter[int] = Counter()  # as in the last step
        self._ready_at: Counter[int] = Counter()
        self._versions: dict[Any, int] = {}  # of gradients after their last accumulation
        self._pause = 0
        self._unhook: list[Callable[[], object]] = []

    def add(self, bucket: Bucket) -> None:
        for parameter in bucket.parameters():
            if parameter.requires_grad:
                self._watch(len(self._buckets), parameter)
        self._buckets.append(bucket)

    def close(self) -> None:
        for unhook in self._unhook:
            unhook()
        self._started, self._versions = {}, {}

    def is_idle(self) -> bool:
        """Tell whether there was no backward pass since ``reduce``."""
        return not self._versions

    def _is_edited(self) -> bool:
        """Tell whether a gradient was modified in place after the backward pass."""
        return any(
            p.grad is not None and _compat.version_counter(p.grad) != version
            for p, version in self._versions.items()
        )

    def numbers(self) -> list[int]:
        """What ``reduce`` needs the maximum over all ranks of."""
        is_edited = self._is_edited() or any(p.grad is None for p in self._versions)
        ready_at = [self._ready_at[k] for k in range(len(self._buckets))]
        stale = [
            k in self._started and not self._started[k].is_current()
            for k in range(len(self._buckets))
        ]
        return [len(self._started), is_edited, *stale, *ready_at]

    def reduce(self, used: set[int], joined: list[int]) -> None:
        """Give the runs of parameters in use their mean gradients; all ranks call it."""
        count = len(self._buckets)
        most_started, is_edited = joined[:2]
        stale, ready_at = joined[2 : 2 + count], joined[2 + count :]
        while len(self._started) < most_started:  # other ranks wait for these
            self._start_next()
        needed = [k for k, bucket in enumerate(self._buckets) if bucket.is_in(used)]
        for k, reduction in self._started.items():
            if stale[k] or k not in needed:
                reduction.mean()
        for k in needed:
            if stale[k] or k not in self._started:
                self._started[k] = EarlyReduction(self._buckets[k], is_early=False)
        for k in needed:
            self._buckets[k].take_mean(self._started[k].mean(), used)
        self._pause = _PAUSE if any(stale) else max(self._pause - 1, 0)
        early = [] if is_edited or self._pause else [k for k in needed if ready_at[k]]
        self._order = sorted(early, key=ready_at.__getitem__)
        self._expected, self._ready_at = self._seen, Counter()
        self._started, self._seen, self._versions = {}, Counter(), {}

    def skip(self) -> None:
        """Take the place of ``reduce`` where the gradients are reduced elsewhere."""
        self._versions = {}

    def _watch(self, k: int, parameter: Any) -> None:
        reference = weakref.ref(self)  # the model must not keep its optimizer alive

        def accumulated(parameter: Any) -> None:
            if (overlap := reference()) is not None and parameter.grad is not None:
                overlap._note(k, parameter)

        handle = parameter.register_post_accumulate_grad_hook(accumulated)
        self._unhook.append(finalizers.register(self, handle.remove))

    def _note(self, k: int, parameter: Any) -> None:
        self._versions[parameter] = _compat.version_counter(parameter.grad)
        if not self._is_enabled:
            return
        self._seen[k] += 1
        self._ready_at[k] = self._seen.total()
        for due in self._order[len(self._started) :]:
            if self._seen[due] < self._expected[due] or not self._buckets[due].is_dense():
                return
            self._start_next()

    def _start_next(self) -> None:
        k = self._order[len(self._started)]
        self._started[k] = EarlyReduction(self._buckets[k], is_early=True)
