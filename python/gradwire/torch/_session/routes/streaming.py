"""Lossy all-reduces of buckets on a device, which the host never holds whole.

The gradient crosses in chunks through pinned memory, and error feedback adds each chunk to its
residuals at once. Of a sparse mean only the indices and values go back, and the device scatters
them. Other means go back in dense chunks.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterator
from functools import partial

import numpy as np
import torch

from gradwire import _core
from gradwire.torch import _compat
from gradwire.torch._loop.backward import BackwardPass
from gradwire.torch._lossy.bucketing import PendingMean
from gradwire.torch._session.context import Context
from gradwire.torch._session.supervisor import Job, Supervisor
from gradwire.torch._session.transfer import Operands, Shards, Stage, Transfer

_INDEX_BYTES = 8


class StreamedMean:
    """``start`` runs on the caller's thread, and the rest on the communication thread."""

    def __init__(
        self,
        context: Context,
        supervisor: Supervisor,
        transfer: Transfer,
        operands: Operands,
        backward: Callable[[], BackwardPass],
    ) -> None:
        """backward: returns the step's pass, on the communication thread."""
        assert context.lossy is not None
        assert not callable(operands.source)
        self._context, self._supervisor, self._backward = context, supervisor, backward
        self._means = context.lossy.means
        self._transfer, self._layout = transfer, transfer.layout
        self._shards, self._output = operands.shards or Shards((), operands.source.detach())
        self._copies, self._kernels = supervisor.staging.chunk_streams(self._output)
        self._dtype, self._factor = operands.source.dtype, 1.0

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
        self._layout = self._backward().begin_stream(self._layout)

    def _add(self, chunk: np.ndarray | Exception) -> None:
        if isinstance(chunk, Exception):
            raise chunk
        self._backward().add(self._layout, self._dtype, chunk)

    def _exchange(self, send: Callable[[_core.Exchange, Job], None]) -> None:
        buckets = self._means.buckets
        send(buckets.exchange_added(self._layout, self._shards, self._context.step), self._receive)

    def _receive(self) -> None:
        if self._supervisor.error is None:
            self._means.buckets.note_norms(self._layout, self._factor)
            self._write_mean()
        mean = PendingMean(self._layout, self._output, self._finish, self._writing)
        self._backward().end_bucket(mean)

    def _write_mean(self) -> None:
        """Copies come first, so that their chunks are free again before any kernel has run."""
        output = self._output
        with torch.inference_mode(), _compat.on_stream(self._copies):
            dense, sparse = self._copy_pieces()
        self._kernels.wait_stream(self._copies)
        with self._writing():
            bounds = [0, *itertools.chain(*sorted(dense)), len(output)]
            pairs = zip(bounds[::2], bounds[1::2], strict=True)
            if gaps := [output[begin:end] for begin, end in pairs if begin < end]:
                torch._foreach_zero_(gaps)
            for indices, values in sparse:
                indices.record_stream(self._kernels)
                values.record_stream(self._kernels)
                output.index_copy_(0, indices, values)

    def _copy_pieces(self) -> tuple[list[tuple[int, int]], list[tuple[torch.Tensor, torch.Tensor]]]:
        """Return the ranges of the output that are written, and the other indices and values."""
        bucket = self._means.buckets.bucket(self._layout)
        output = self._output
        dtype = getattr(torch, self._layout.dtype)
        chunks = self._supervisor.staging.chunks
        size = (output.numel() + 1) * (_INDEX_BYTES + dtype.itemsize)
        dense = []
        sparse = []
        while piece := bucket.take_mean((chunk := chunks.take(size)).array):
            count, first = piece.count, piece.values_at // dtype.itemsize
            values = chunk.views[dtype][first : first + count]
            if self._factor != 1.0:
                values.mul_(self._factor)
            values = self._backward().rescale(values, output.dtype)
            if not piece.is_sparse:
                output[piece.first : piece.first + count].copy_(values, non_blocking=True)
                dense.append((piece.first, piece.first + count))
            elif count:
                indices = chunk.views[torch.int64][:count].to(output.device, non_blocking=True)
                sparse.append((indices, values.to(output.device, non_blocking=True)))
            chunk.read = self._copies.record_event()
            chunks.give_back(chunk)
        chunks.give_back(chunk)
        return dense, sparse

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        with torch.inference_mode(), _compat.on_stream(self._kernels):
            yield

    def _finish(self) -> None:
        self._transfer.written_by(self._kernels)
        self._context.note_time(self._transfer)
        self._supervisor.finish(self._transfer)
