"""What a session hands back for work that it has begun."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import NamedTuple, TypeAlias

import torch

from gradwire.torch._session.staging import on_stream

#: Returns the elementwise maximum over all ranks.
Maximum = Callable[[list[int]], list[int]]


class Scale(NamedTuple):
    """Makes a mean as DDP does, by scaling each rank's values before they are summed."""

    divisor: int
    #: Scales in place. None: all ranks multiply by 1 / world, which exchanges do as they decode.
    apply: Callable[[torch.Tensor], object] | None = None


#: False sums, and True divides the sum. A function runs in the order of the session's collectives.
Average = bool | Callable[[Maximum], Scale]
#: A flat tensor, or a function that makes it on the host once it can be sent, to bound memory.
Source: TypeAlias = torch.Tensor | Callable[[], torch.Tensor]


class Transfer:
    """It ends once, on any thread; ``Session.wait`` raises its error."""

    def __init__(self, where: str, done: Callable[[Transfer], None] | None = None) -> None:
        self.where = where  #: said in front of an error
        self.began = time.monotonic()
        #: Time-outs count from here; a transfer that nobody waits for has none.
        self.awaited_since = None if done is None else self.began
        self.error: Exception | None = None
        self.numbers: list[int] = []  #: the result of ``maximum``
        self.is_joint = False  #: it ends only if all ranks have come this far
        self.has_span = False  #: it is timed on the device
        self.is_split = False  #: the result is complete only after ``Session.wait``
        self.rest: Callable[[], None] | None = None  #: what ``wait`` has to do for that
        self.ended = threading.Event()
        self._written: tuple[torch.Stream, torch.Event] | None = None
        self._done, self._once = done, threading.Lock()

    def end(self, error: Exception | None = None) -> None:
        if self._once.acquire(blocking=False):
            self.error, done, self._done = error, self._done, None
            self.ended.set()
            if done is not None:
                done(self)

    def written_by(self, stream: torch.Stream) -> None:
        """The result is on a device once what has been queued on this stream has run."""
        self._written = stream, stream.record_event()

    def order_stream(self) -> None:
        """Let the current stream wait for the result; the host does not."""
        if self._written is not None:
            stream, event = self._written
            torch.accelerator.current_stream(stream.device).wait_event(event)

    def complete(self, future: torch.futures.Future[torch.Tensor], result: torch.Tensor) -> None:
        """Whoever waits for a future waits for the stream that was current at its completion."""
        with on_stream(self._written and self._written[0]):
            future.set_result(result)
