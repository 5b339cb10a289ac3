"""Lossy all-reduces of buckets on a device, which the host never holds whole.

The gradient crosses in chunks through pinned memory, and error feedback adds each chunk to its
residuals at once. Of a sparse mean only the indices and values go back, and the device scatters
them. Other means go back in dense chunks.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from functools import partial

import torch

from gradwire import _core
from gradwire.torch import _compat
from gradwire.torch._loop.bucketing import PendingMean
from gradwire.torch._session.context import Context
from gradwire.torch._session.routes import staging
from gradwire.torch._session.supervisor import Job, Supervisor
from gradwire.torch._session.transfer import Operands, Shards, Stage, Transfer

_INDEX_BYTES = 8


class StreamedMean:
    """``start`` runs on the caller's thread, and the rest on the communication thread."""

    def __init__(
        self, context: Context, supervisor: Supervisor, transfer: Transfer, operands: Operands
    ) -> None:
        assert context.lossy is not None
        assert not callable(operands.source)
        self._context, self._supervisor, self._lossy = context, supervisor, context.lossy
        self._transfer, self._layout = transfer, transfer.layout
        self._shards, self._output = operands.shards or Shards((), operands.source.detach())
        self._stream = supervisor.staging.chunk_stream(self._output)
        self._factor = 1.0

    def start(
        self,
        source: torch.Tensor,
        begin: Callable[[], float],
        send: Callable[[_core.Exchange, Job], None],
    ) -> None:
        """begin: returns the factor for the mean. send: runs an exchange, and then a job."""
        attempt = partial(self._supervisor.attempt, self._transfer)
        self._transfer.stage = Stage.STAGING
        self._supervisor.staging.submit_chunks(
            source.detach(),
            partial(attempt, partial(self._begin, begin)),
            lambda chunk: attempt(partial(self._add, chunk)),
            partial(attempt, partial(self._exchange, send)),
        )

    def _begin(self, begin: Callable[[], float]) -> None:
        self._factor = begin()
        self._layout = self._lossy.begin_stream(self._layout)

    def _add(self, chunk: torch.Tensor | Exception) -> None:
        if isinstance(chunk, Exception):
            raise chunk
        self._lossy.add(self._layout, chunk)

    def _exchange(self, send: Callable[[_core.Exchange, Job], None]) -> None:
        step = self._context.step
        send(self._lossy.means.exchange_added(self._layout, self._shards, step), self._receive)

    def _receive(self) -> None:
        if self._supervisor.error is None:
            self._lossy.means.note_norms(self._layout, self._factor)
            with self._writing():
                self._write_mean()
        mean = PendingMean(self._layout, self._output, self._finish, self._writing)
        self._lossy.end_bucket(mean)

    def _write_mean(self) -> None:
        bucket, output = self._lossy.means.bucket(self._layout), self._output
        dtype = getattr(torch, self._layout.dtype)
        size = min(staging.CHUNK_BYTES, (len(output) + 1) * (_INDEX_BYTES + dtype.itemsize))
        output.zero_()
        # PyTorch reuses pinned memory only once the copies from it have run.
        while piece := bucket.take_mean((pinned := staging.pinned(size)).numpy()):
            values = pinned[piece.values_at :][: piece.count * dtype.itemsize].view(dtype)
            if self._factor != 1.0:
                values.mul_(self._factor)
            values = self._lossy.rescale(values, output.dtype)
            if not piece.is_sparse:
                output[piece.first : piece.first + piece.count].copy_(values, non_blocking=True)
            elif piece.count:
                indices = pinned[: piece.count * _INDEX_BYTES].view(torch.int64)
                sent = (host.to(output.device, non_blocking=True) for host in (indices, values))
                output.index_copy_(0, *sent)

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        with torch.inference_mode(), _compat.on_stream(self._stream):
            yield

    def _finish(self) -> None:
        self._transfer.written_by(self._stream)
        self._context.note_time(self._transfer)
        self._supervisor.finish(self._transfer)
