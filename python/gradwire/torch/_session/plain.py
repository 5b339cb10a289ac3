"""The session without compression: collectives on the user's own group, device and thread.

It is all there is under GRADWIRE_DISABLE, with the backend's errors and time-outs. ``Session``
uses it for "none", for casts, and while "auto" chooses one of them, so NCCL stays NCCL.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, TypeVar

import torch
import torch.distributed as dist

from gradwire.errors import ArgumentError, GradwireError, TransportError
from gradwire.torch import _compat
from gradwire.torch._comm.layout import ALL_GATHER, ALL_REDUCE, Layout
from gradwire.torch._comm.peers import CollectiveError, Peers, collective_errors
from gradwire.torch._comm.rendezvous import first_line
from gradwire.torch._config.names import Names
from gradwire.torch._config.options import Options
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._lossy.means import Shapes
from gradwire.torch._session.checkpoint import load_lossy, save_lossy
from gradwire.torch._session.transfer import Average, Scale, Source, Transfer
from gradwire.torch._session.tuner import Tuner
from gradwire.torch._session.user_group import UserGroup, as_bytes
from gradwire.torch._stats import Counters, Reporting, Stats
from gradwire.torch.reference import reference_mean

_logger = logging.getLogger("gradwire.torch")
Result = TypeVar("Result")
Done = Callable[[Transfer], None]


class PlainSession(Reporting):
    """All ranks make the same calls in the same order; one thread at a time starts transfers."""

    consequence = "no gradient of this step is valid"  #: said behind an error
    may_have_copies = True  #: ranks outside the model's mesh may hold the same parameters

    def __init__(
        self, options: Options, group: dist.ProcessGroup, counters: Counters | None = None
    ) -> None:
        """counters: shared with other sessions, in which case their owner counts the steps."""
        self.options, self.group = options, UserGroup(group)
        self.rank, self.world = self.group.rank, self.group.world
        self.counters = self._counters = counters or Counters()
        self.tuner = Tuner(options, self.rank, self.world)
        self.lossy: LossyReducer | None = None
        self.step = 0  #: counted by ``end_step``, for the headers of messages
        #: The step that errors name, which continues after a checkpoint; None without steps.
        self.job_step: Callable[[], int | None] = partial(_steps_of, self.counters)
        self._counts_steps = counters is None
        self._lock = threading.Lock()
        self._in_flight = 0
        self._when_idle: Callable[[], None] | None = None
        self._busy_until = 0.0
        self._is_closed = False
        self._uncoded: set[str] = set()

    def track(
        self, names: Names, shapes: Shapes | None = None, scatters: bool = False
    ) -> LossyReducer | None:
        """Keep the state of a lossy spec for these tensors, which layouts may then name.

        shapes: of what this rank exchanges of each, if that is not the whole tensor.
        scatters: in reduce-scatters, for which the method must keep no state per element.
        """
        return None

    def start(
        self,
        layout: Layout,
        source: Source,
        output: torch.Tensor | None = None,
        *,
        average: Average = False,
        done: Done | None = None,
    ) -> Transfer:
        """Begin the layout's operation; its failure is raised by ``wait``.

        source: all ranks' shards, rank 0's first, except in an all-reduce. It is overwritten.
        output: of a reduce-scatter; the other results are in ``source``.
        done: called on any thread once the transfer has ended.
        """
        transfer = Transfer(self._place(layout), done)
        self._start_plain(transfer, layout, source, output, average)
        return transfer

    def end_step(self, done: Done | None = None) -> Transfer:
        """End the step after its transfers: lossy state is committed if all ranks have them."""
        transfer = Transfer(self._place(), done)
        self._once_idle(lambda: self._count_step(transfer))
        return transfer

    def wait(self, transfer: Transfer) -> None:
        """Other ranks may still fail in a transfer until ``settle`` or the end of the step."""
        transfer.ended.wait()
        if transfer.error is not None:
            raise transfer.error
        transfer.order_stream()

    @contextlib.contextmanager
    def bypass(self, layout: Layout, tensor: torch.Tensor) -> Iterator[None]:
        """Account for a collective that the front end makes itself, where ``codes`` is False."""
        self.counters.add_plain(tensor.nbytes, 0.0)
        yield

    def codes(self, tensor: torch.Tensor) -> bool:
        """Tell whether ``start`` would now compress a tensor."""
        return False

    def maximum(self, numbers: Sequence[int]) -> list[int]:
        """Return the elementwise maximum over all ranks, which settles what was waited for."""
        values = torch.tensor(numbers, dtype=torch.int64, device="cpu")
        self.group.all_reduce(values, dist.ReduceOp.MAX)
        return list(values.tolist())

    def call(self, where: str, function: Callable[[Peers | UserGroup], Result]) -> Result:
        """Make small collectives, or what else others count on; an exception ends all ranks."""
        self.settle()
        return function(self.group)

    def settle(self) -> None:
        """Raise unless all ranks have finished the transfers that were waited for."""
        if self._is_closed:
            raise TransportError("the exchange has been closed")

    def forget(self, layout: Layout) -> None:
        """Free what is kept for a layout, on all ranks; lossy state stays with its tensors."""

    @property
    def error(self) -> GradwireError | None:
        """The failure because of which further transfers fail."""
        return None

    def check_open(self) -> bool:
        """Fail the transfers that are overdue, and tell whether any was still awaited."""
        return bool(self._in_flight)

    def abort(self, error: BaseException) -> None:
        """Publish a failure from elsewhere and disconnect, so that no peer waits for this rank."""

    def reset(self) -> None:
        """Go on after a step that has failed on all ranks. Raises TransportError if it cannot."""

    def close(self) -> None:
        """Release threads, buffers and connections; statistics and state remain."""
        self._is_closed = True

    def stats(self) -> Stats:
        """Return the totals of this rank so far."""
        return self.tuner.describe(self.counters.read())

    def state_dict(self) -> dict[str, Any]:
        """Statistics, the choice of "auto" and this rank's lossy state; no communication."""
        stats = self.counters.state_dict()
        head = {"version": 1, "spec": self.options.spec.text, "order": self.options.order}
        return head | self.tuner.save() | {"stats": stats} | save_lossy(self.lossy, stats)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if state.get("version") != 1:
            raise ArgumentError(f"state has version {state.get('version')!r}, known is 1")
        self.counters.load_state_dict(load_lossy(self.lossy, self.options, state))
        self.tuner.resume(state)

    def warn_of_uncoded(self, kind: str) -> None:
        """Say once that the lossy spec does not apply to gradients of some dtype."""
        if self.rank == 0 and kind not in self._uncoded:
            _logger.warning(
                "%s does not apply to %s gradients; they are sent without loss",
                self.options.spec.text,
                kind,
            )
        self._uncoded.add(kind)

    def _place(self, layout: Layout | None = None) -> str:
        step = self.job_step()
        parts = [None if step is None else f"step {step}", layout and layout.label]
        return ", ".join(filter(None, parts))

    def _start_plain(
        self,
        transfer: Transfer,
        layout: Layout,
        source: Source,
        output: torch.Tensor | None,
        average: Average,
    ) -> None:
        tensor = source() if callable(source) else source
        if layout.operation == ALL_REDUCE:
            self._all_reduce(transfer, layout, tensor, average)
            return
        rows = tensor.view(self.world, -1)
        if layout.operation == ALL_GATHER:
            rows.copy_(self.group.all_gather(rows[self.rank]))
        else:  # an all-to-all sends as much as a reduce-scatter, and leaves the order to us
            sent = self.group.moved(tensor)
            received = torch.empty_like(sent)
            dist.all_to_all_single(as_bytes(received), as_bytes(sent), group=self.group.parent)
            mean = reference_mean(received.chunk(self.world))
            assert output is not None
            output.copy_(mean if average else mean.mul_(self.world))
        shards = 1 if layout.operation == ALL_GATHER else self.world
        self.counters.add_plain(shards * rows[0].nbytes, 0.0)
        self._finish(transfer)

    def _all_reduce(
        self, transfer: Transfer, layout: Layout, tensor: torch.Tensor, average: Average
    ) -> None:
        buffer = self._prepare(layout, tensor)
        if callable(average):
            self._scale(average(self._maximum_now), buffer)
        with self._lock:
            self._in_flight += 1
        if not (size := size_of(buffer)):  # which Gloo refuses
            self._arrived(transfer, size)
            return
        begin = self.tuner.begin_span(buffer)

        def summed(future: torch.futures.Future[object]) -> None:
            """It may run on a thread of the backend, where no collective may start."""
            try:
                future.value()
                if average is True:
                    buffer.div_(self.world)
                if buffer is not tensor:
                    tensor.copy_(buffer)
                if begin is not None:
                    self.tuner.spans.add(begin)
                if _compat.has_streams(tensor):
                    transfer.written_by(torch.accelerator.current_stream(tensor.device))
            except RuntimeError as error:
                self._fail(transfer, CollectiveError(first_line(error)))
            else:
                transfer.has_span = begin is not None
                self._arrived(transfer, size)

        with collective_errors():
            work = dist.all_reduce(buffer, group=self.group.parent, async_op=True)
            # Before PyTorch 2.7 a transfer cannot order streams, so the caller's stream waits.
            if blocks := not tensor.is_cpu and _compat.accelerator() is None:
                work.wait()
        if blocks:
            summed(work.get_future())
        else:
            work.get_future().then(summed)

    def _arrived(self, transfer: Transfer, size: int) -> None:
        self.counters.add_plain(size, self._note_time(transfer))
        with self._lock:
            self._in_flight -= 1
            then = None if self._in_flight else self._when_idle
            self._when_idle = self._when_idle if self._in_flight else None
        self._finish(transfer)
        if then is not None:
            then()

    def _once_idle(self, then: Callable[[], None]) -> None:
        with self._lock:
            if self._in_flight:
                self._when_idle = then
                return
        then()

    def _note_time(self, transfer: Transfer) -> float:
        """Return the seconds in which a transfer was in flight and no earlier one was."""
        with self._lock:
            began, self._busy_until = max(transfer.began, self._busy_until), time.monotonic()
            seconds = self._busy_until - began
            if not transfer.has_span:
                self.tuner.note_bucket(transfer.began, seconds)
        return seconds

    def _prepare(self, layout: Layout, tensor: torch.Tensor) -> torch.Tensor:
        """Return the values in the dtype in which they travel."""
        return tensor.to(getattr(torch, layout.dtype))

    def _scale(self, scale: Scale, buffer: torch.Tensor) -> None:
        if scale.apply is not None:
            scale.apply(buffer)
        elif buffer.layout != torch.strided:
            buffer.div_(scale.divisor)
        elif buffer.is_floating_point() or buffer.is_complex():
            buffer.mul_(1.0 / scale.divisor)

    def _maximum_now(self, numbers: list[int]) -> list[int]:
        return self.maximum(numbers)

    def _count_step(self, transfer: Transfer) -> None:
        self.step += 1
        if self._counts_steps:
            self.counters.add_step()
        self._finish(transfer)

    def _finish(self, transfer: Transfer) -> None:
        transfer.end()

    def _fail(self, transfer: Transfer, error: Exception) -> None:
        transfer.end(TransportError(f"{transfer.where}: {error}"))
        self._arrived(transfer, 0)


def _steps_of(counters: Counters) -> int:
    return counters.read().steps


def size_of(buffer: torch.Tensor) -> int:
    """Bytes of a tensor; a sparse one is never empty, since other ranks may have entries."""
    is_dense = buffer.layout == torch.strided
    elements = buffer.numel() if is_dense else max(_compat.sparse_entries(buffer), 1)
    return int(elements * buffer.element_size())
