"""FSDP2's reductions while the backward pass goes on.

FSDP2 expects a result when its collective returns. It gets negative zeros, which it stores in
``.grad`` or adds to it without changing a bit, and the real result is added when it has arrived.
Until then the gradient has a class that waits for the result on any access, so nobody can read or
change it too early. One rank may do that alone, so waiting must never start a collective on
the user's group.
"""

from __future__ import annotations

import contextlib
import functools
import threading
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch

from gradwire.torch import _compat
from gradwire.torch._session.session import Session
from gradwire.torch._session.transfer import Transfer

_MOST_WHOLE = 2  # reduce-scatters in flight, each with a module's unsharded gradients
_COMPLETE = "_gradwire_complete"  # the attribute of an incomplete gradient that waits for it


class InFlight(NamedTuple):
    session: Session
    transfer: Transfer


@dataclass(eq=False)
class Reduction:
    """The last collective of a parameter group's gradients, whose result is added later."""

    result: torch.Tensor
    pending: InFlight | None
    is_reduce_scatter: bool  #: It then keeps the unsharded gradients in memory.
    stream: torch.Stream | None = None  #: on which FSDP2 has written the gradients
    divisor: float | None = None  #: that FSDP2 applies to a result
    #: Each gradient, and the shape of its padded shard in the result.
    targets: list[tuple[torch.Tensor, torch.Size]] = field(default_factory=list)
    #: Takes this rank's shards out of a result that has more than those.
    select: Callable[[torch.Tensor], torch.Tensor] = field(default=lambda result: result)

    def replace(self, output: torch.Tensor) -> None:
        output.fill_(-0.0)
        if _compat.has_streams(output):
            self.stream = torch.accelerator.current_stream(output.device)
            self.result.record_stream(self.stream)

    def on_stream(self) -> contextlib.AbstractContextManager[object]:
        return contextlib.nullcontext() if self.stream is None else _compat.copy_of(self.stream)


class Overlap:
    """Transfers start at the same points on all ranks; only additions depend on timing."""

    def __init__(self, wait: Callable[[InFlight | None, bool], None]) -> None:
        """wait: is also told whether this rank may be the only one that waits here."""
        self._wait = wait
        self._queue: deque[Reduction] = deque()
        self._streams: set[torch.Stream] = set()
        self._lock = threading.RLock()  # any thread may read a gradient

    def add(self, reduction: Reduction) -> None:
        complete = functools.partial(self.finish, reduction)
        with self._lock:
            self._queue.append(reduction)
            for gradient, _ in reduction.targets:
                setattr(gradient, _COMPLETE, complete)
                base: type = type(gradient)
                gradient.__class__ = _incomplete(base)

    def advance(self) -> None:
        """Complete the reductions that have arrived; call this before starting another.

        It also waits until fewer than ``_MOST_WHOLE`` reduce-scatters remain, to bound memory.
        """
        with self._lock:
            whole = [reduction for reduction in self._queue if reduction.is_reduce_scatter]
            due = whole[: max(len(whole) + 1 - _MOST_WHOLE, 0)]
            while self._queue and (any(r in self._queue for r in due) or self._has_arrived()):
                self._deliver()

    def finish(self, last: Reduction | None = None) -> None:
        """Complete all gradients, or those up to ``last``, as seen from the current stream."""
        with self._lock:
            while self._queue if last is None else last in self._queue:
                self._deliver(is_alone=last is not None)
            for stream in self._streams:
                torch.accelerator.current_stream(stream.device).wait_stream(stream)
            if last is None:
                self._streams.clear()

    def discard(self) -> None:
        """After a failure, leave the gradients as they are."""
        with self._lock:
            while self._queue:
                self._release()

    def _has_arrived(self) -> bool:
        pending = self._queue[0].pending
        return pending is None or pending.transfer.ended.is_set()

    def _release(self) -> Reduction:
        reduction = self._queue.popleft()
        for gradient, _ in reduction.targets:
            gradient.__class__ = type(gradient).__bases__[0]
            delattr(gradient, _COMPLETE)
        return reduction

    def _deliver(self, *, is_alone: bool = False) -> None:
        first = self._queue[0]
        with first.on_stream(), torch.no_grad():
            self._wait(first.pending, is_alone)
            result = first.select(self._release().result)
            if first.divisor not in (None, 1):
                result.div_(first.divisor)
            if len(dtypes := {gradient.dtype for gradient, _ in first.targets}) == 1:
                result = result.to(dtypes.pop())  # One kernel then converts all gradients.
            shards = result.split([shape.numel() for _, shape in first.targets])
            gradients = []
            means = []
            for (gradient, shape), padded in zip(first.targets, shards, strict=True):
                if (local := _compat.local_tensor(gradient)).numel():
                    gradients.append(local)
                    means.append(padded.view(shape)[tuple(map(slice, local.shape))].to(local.dtype))
            if gradients:
                torch._foreach_add_(gradients, means)
        if first.stream is not None:
            self._streams.add(first.stream)


@functools.cache
def _incomplete(base: type) -> type:
    """A subclass whose objects become ``base`` again as soon as anything uses them."""

    def get_attribute(gradient: torch.Tensor, name: str) -> Any:
        _complete([gradient])
        return object.__getattribute__(gradient, name)

    def dispatch(
        _: type, operator: Any, types: object, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        _complete([*args, *(kwargs or {}).values()])
        return operator(*args, **(kwargs or {}))

    members = {"__getattribute__": get_attribute, "__torch_dispatch__": classmethod(dispatch)}
    return type(base.__name__, (base,), {"__slots__": (), **members})


def _complete(values: Sequence[object]) -> None:
    for value in values:
        if issubclass(type(value), torch.Tensor):
            if complete := object.__getattribute__(value, "__dict__").get(_COMPLETE):
                complete()
        elif type(value) in (list, tuple):
            _complete(value)  # type: ignore[arg-type]
