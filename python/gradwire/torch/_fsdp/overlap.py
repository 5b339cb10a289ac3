"""FSDP2's reductions while the backward pass goes on.

FSDP2 expects a result when its collective returns. It gets negative zeros, which it stores in
``.grad`` or adds to it without changing a bit, and the real result is added when it has arrived.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

import torch

from gradwire.torch import _compat
from gradwire.torch._session.plain import PlainSession
from gradwire.torch._session.transfer import Transfer

_MOST_WHOLE = 2  # reduce-scatters in flight, each with a module's unsharded gradients


class Pending(NamedTuple):
    session: PlainSession
    transfer: Transfer


@dataclass
class Reduction:
    """The gradients of one parameter group on their way."""

    result: torch.Tensor
    pending: Pending | None
    is_whole: bool  #: a reduce-scatter is in flight
    next_hop: Callable[[torch.Tensor], Pending | None] | None = None
    stream: torch.Stream | None = None  #: on which FSDP2 has written the gradients
    divisor: float | None = None  #: that FSDP2 applies to a result
    #: Each local gradient, and its offset in the result.
    targets: list[tuple[torch.Tensor, int]] = field(default_factory=list)

    def replace(self, output: torch.Tensor) -> None:
        output.fill_(-0.0)
        if _compat.has_streams(output):
            self.stream = torch.accelerator.current_stream(output.device)
            self.result.record_stream(self.stream)

    def on_stream(self) -> contextlib.AbstractContextManager[object]:
        return contextlib.nullcontext() if self.stream is None else _compat.copy_of(self.stream)

    def wait(self) -> None:
        if self.pending is not None:
            self.pending.session.wait(self.pending.transfer)
        self.pending, self.is_whole = None, False


class Overlap:
    """Transfers start at the same points on all ranks; only additions depend on timing."""

    def __init__(self) -> None:
        self._queue: deque[Reduction] = deque()
        self._streams: set[torch.Stream] = set()

    def add(self, reduction: Reduction) -> None:
        self._queue.append(reduction)

    def advance(self) -> None:
        """Call it before a reduction: it starts the hops that are due, and frees memory."""
        whole = [reduction for reduction in self._queue if reduction.is_whole]
        for k, reduction in enumerate(whole):
            if reduction.next_hop is not None or k <= len(whole) - _MOST_WHOLE:
                with reduction.on_stream():
                    reduction.wait()
                    if (hop := reduction.next_hop) is not None:
                        reduction.next_hop, reduction.pending = None, hop(reduction.result)
        while self._queue and not self._queue[0].is_whole and _has_ended(self._queue[0].pending):
            self._deliver(self._queue.popleft())

    def finish(self) -> None:
        """Complete all gradients, as seen from the current stream."""
        self.advance()
        while self._queue:
            self._deliver(self._queue.popleft())
        while self._streams:
            stream = self._streams.pop()
            torch.accelerator.current_stream(stream.device).wait_stream(stream)

    def _deliver(self, reduction: Reduction) -> None:
        with reduction.on_stream(), torch.no_grad():
            reduction.wait()
            result = reduction.result
            if reduction.divisor not in (None, 1):
                result.div_(reduction.divisor)
            for gradient, offset in reduction.targets:
                part = result[offset : offset + gradient.numel()].view(gradient.shape)
                gradient.add_(part.to(gradient.dtype))
        if reduction.stream is not None:
            self._streams.add(reduction.stream)


def _has_ended(pending: Pending | None) -> bool:
    """False if waiting would start a collective, which must not depend on timing."""
    return pending is None or (pending.transfer.ended.is_set() and pending.transfer.rest is None)
