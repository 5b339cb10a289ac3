"""One collective operation of a session, from its start to its result."""

from __future__ import annotations

import enum
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import torch

from gradwire.torch import _compat
from gradwire.torch._comm.latch import Latch
from gradwire.torch._layout import Layout

#: Returns the elementwise maximum over all ranks.
Maximum = Callable[[list[int]], list[int]]
#: Divides values in place.
Divide = Callable[[torch.Tensor, int], object]


class Scale(NamedTuple):
    """Makes a mean as DDP does, by scaling each rank's values before they are summed."""

    divisor: int
    #: Scales values in place, given a way to divide. If it is None, they are multiplied by
    #: 1 / divisor, which an exchange can do while it decodes if the divisor is the world size.
    function: Callable[[torch.Tensor, Divide], object] | None = None

    def apply(self, values: torch.Tensor) -> None:
        if self.function is not None:
            self.function(values, torch.Tensor.div_)
        elif values.layout != torch.strided:
            values.div_(self.divisor)
        elif values.is_floating_point() or values.is_complex():
            values.mul_(1.0 / self.divisor)


#: False gives the sum, and True gives the mean. A function returns the ``Scale`` to apply. It is
#: called in the same order on all ranks, so it may use the collective that it is given.
Average = bool | Callable[[Maximum], Scale]
#: A flat tensor, or a function that makes it on the host once it can be sent, to bound memory.
type Source = torch.Tensor | Callable[[], torch.Tensor]


class Stage(enum.Enum):
    """The states of a transfer, in their order. A route skips those that it does not need."""

    STARTED = "starting"
    STAGING = "copying from the device"
    QUEUED = "waiting for earlier work"
    EXCHANGING = "exchanging"
    #: The result is in place, but an error elsewhere in the step may still invalidate it.
    DELIVERED = "waiting for the end of the step"


class Outcome(enum.Enum):
    """How a step has ended. For the last two, ``Session.wait`` also raises the cause."""

    APPLIED = enum.auto()  #: The gradients are valid, and error feedback has been committed.
    OVERFLOWED = enum.auto()  #: A gradient was not finite, and error feedback is rolled back.
    FAILED = enum.auto()  #: A rank has an error. Nothing is committed; ``reset`` continues.
    ABANDONED = enum.auto()  #: A rank has left before the end, so the session cannot continue.


class Pending:
    """Work that a session has begun. It ends once, on any thread; ``Session.wait`` waits for it."""

    def __init__(self, where: str, done: Callable[[Pending], None] | None = None) -> None:
        self.where = where  #: names the step and the bucket in error messages
        self.stage = Stage.STARTED
        self.began = time.monotonic()
        #: The time-out counts from here. Work that nobody waits for has none.
        self.awaited_since = None if done is None else self.began
        self.error: Exception | None = None
        self.needs_all_ranks = False  #: None may leave before it ends, so a lost one is an error.
        self.is_barrier = False  #: it ends only once all ranks have come this far
        self.ended = Latch()
        self._done, self._once = done, threading.Lock()

    def end(self, error: Exception | None = None) -> None:
        if self._once.acquire(blocking=False):
            self.error, done, self._done = error, self._done, None
            self.ended.set()
            if done is not None:
                done(self)


class StepEnd(Pending):
    outcome = Outcome.ABANDONED  #: This holds unless all ranks reach the end of the step.
    overflows_elsewhere = False  #: Another session of the model has met non-finite gradients.


class Shards(NamedTuple):
    """Asks a lossy all-reduce for this rank's shards alone; see ``Transfer.is_scattered``."""

    sizes: tuple[int, ...]  #: of each tensor's shards with their padding; 0 for the whole tensor
    output: torch.Tensor


@dataclass
class Operands:
    """What a transfer reads and writes. Only its route holds them, so that they are freed early."""

    source: Source  #: all ranks' shards, except in an all-reduce
    output: torch.Tensor | None  #: of a reduce-scatter; other results replace the source
    average: Average
    shards: Shards | None = None


class Transfer(Pending):
    """An all-reduce, reduce-scatter or all-gather of one flat buffer."""

    def __init__(
        self, where: str, layout: Layout, done: Callable[[Pending], None] | None = None
    ) -> None:
        super().__init__(where, done)
        self.layout = layout
        self.is_timed_on_device = False
        self.is_deferred = False  #: One rank may wait for it where the others do not.
        self.is_scattered = False  #: The result is in ``Shards.output`` and not in the source.
        #: Gathers the node's shares of the result. ``Session.wait`` calls it on its own thread.
        self.gather: Callable[[], torch.Stream] | None = None
        self._written: tuple[torch.Stream, torch.Event] | None = None

    def written_by(self, stream: torch.Stream) -> None:
        """Note that the result is on the device once this stream has run what is queued on it."""
        self._written = stream, stream.record_event()

    def order_stream(self) -> None:
        """Let the current stream wait for the result, without blocking the host."""
        if self._written is not None:
            stream, event = self._written
            torch.accelerator.current_stream(stream.device).wait_event(event)

    def complete(self, future: torch.futures.Future[torch.Tensor], result: torch.Tensor) -> None:
        """Complete a future on the stream that wrote the result, for which its users then wait."""
        with _compat.on_stream(self._written[0] if self._written else None):
            future.set_result(result)


class Route(Protocol):
    def takes(self, layout: Layout, operands: Operands) -> bool: ...

    def start(self, transfer: Transfer, operands: Operands) -> None: ...
