"""Device tensors travel through pinned host memory, copied on a stream of their own."""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

import numpy as np
import torch

from gradwire.torch import _compat
from gradwire.torch._comm.threads import Worker
from gradwire.torch._session.routes.chunks import Chunk, Chunks, pinned

_LEAST_BLOCK = 2**24
_ALIGNMENT = 512
_CHUNKS_IN_FLIGHT = 2  # One is copied while the other is read.
_POLL_S = 0.2


class ChunkStreams(NamedTuple):
    """With CUDA_DEVICE_MAX_CONNECTIONS=1, a kernel starts only after all that were launched before.

    A copy behind one would wait for most of the backward pass, so copies have their own stream.
    """

    copies: torch.Stream
    kernels: torch.Stream


class Staging:
    """Each device has one stream for its copies, which orders the reuse of its pinned memory."""

    def __init__(self, submit: Callable[[Callable[[], None]], None]) -> None:
        """submit: hands a job to the communication thread."""
        self._submit = submit
        self._waiter: Worker | None = None
        self._streams: dict[torch.device, torch.Stream] = {}
        #: Pinned blocks, each with the ranges that are in use.
        self._arenas: dict[torch.device, list[tuple[torch.Tensor, dict[int, int]]]] = {}
        self._lock = threading.Lock()
        self._chunk_streams: dict[torch.device, ChunkStreams] = {}
        self.chunks = Chunks()
        self._free_chunks = threading.Semaphore(_CHUNKS_IN_FLIGHT)

    def fetch(self, tensor: torch.Tensor, part: slice) -> tuple[torch.Tensor, torch.Event | None]:
        """Return a tensor like this on the host, which has ``part`` of it after the event."""
        if not _compat.has_streams(tensor):
            return tensor.cpu(), None
        host = self._take(tensor.nbytes, tensor.device).view(tensor.dtype)
        with self.behind(tensor) as stream:
            host[part].copy_(tensor[part], non_blocking=True)
        return host, _compat.sleeping_event(stream)

    @contextlib.contextmanager
    def behind(self, tensor: torch.Tensor) -> Iterator[torch.Stream]:
        """Work on the stream of the copies, behind what the current stream does to a tensor."""
        if tensor.device not in self._streams:
            self._streams[tensor.device] = torch.Stream(tensor.device)
        stream = self._streams[tensor.device]
        stream.wait_stream(torch.accelerator.current_stream(tensor.device))
        tensor.record_stream(stream)
        with _compat.copy_of(stream):  # a stream object is no context for two threads
            yield stream

    def submit(self, job: Callable[[], None], copied: torch.Event | None = None) -> None:
        """Pass jobs on in order. The communication thread must not be the one that waits."""
        if copied is None and self._waiter is None:
            self._submit(job)
            return

        self._started_waiter().submit(self._pass_on, job, copied)

    def _pass_on(self, job: Callable[[], None], copied: torch.Event | None) -> None:
        with contextlib.suppress(RuntimeError):  # the job meets a device's error again
            if copied is not None:
                torch.accelerator.set_device_index(copied.device.index)
                copied.synchronize()
        self._submit(job)

    def _started_waiter(self) -> Worker:
        if self._waiter is None:
            self._waiter = Worker("gradwire-staging_0")
        return self._waiter

    def chunk_streams(self, tensor: torch.Tensor) -> ChunkStreams:
        """Return the streams for a tensor's chunks, which never wait for the backward pass."""
        device = tensor.device
        if device not in self._chunk_streams:
            kernels = torch.Stream(device, priority=-1)
            self._chunk_streams[device] = ChunkStreams(torch.Stream(device), kernels)
        for stream in self._chunk_streams[device]:
            tensor.record_stream(stream)
        return self._chunk_streams[device]

    def submit_chunks(
        self,
        tensor: torch.Tensor,
        first: Callable[[], None],
        each: Callable[[np.ndarray | Exception], None],
        last: Callable[[], None],
    ) -> None:
        """Pass on the bytes of each chunk of a flat tensor, or the error of copying it.

        They come between two other functions, and are valid during their call.
        """
        stream = self.chunk_streams(tensor).copies
        waiter = self._started_waiter()
        with self.behind(tensor) as copies:
            ready = _compat.sleeping_event(copies)
        dtype, width, total = tensor.dtype, tensor.element_size(), tensor.numel()

        def run(chunk: Chunk, begin: int, end: int) -> None:
            """Each change of thread costs time, so the first and last chunk bring the others."""
            try:
                if begin == 0:
                    first()
                each(chunk.array[: (end - begin) * width])
            finally:
                self.chunks.give_back(chunk)
                self._free_chunks.release()
            if end == total:
                last()

        def copy_chunks() -> None:
            begin = 0
            try:
                torch.accelerator.set_device_index(stream.device_index)
                torch.accelerator.set_stream(stream)  # This thread uses no other.
                ready.synchronize()
                while begin < total:
                    while not self._free_chunks.acquire(timeout=_POLL_S):
                        waiter.submit(int)  # This raises after ``close``, and when Python exits.
                    chunk = self.chunks.take((total - begin) * width)
                    end = min(begin + len(chunk.array) // width, total)
                    chunk.views[dtype][: end - begin].copy_(tensor[begin:end], non_blocking=True)
                    _compat.sleeping_event(stream).synchronize()
                    self._submit(partial(run, chunk, begin, end))
                    begin = end
                rest = [] if total else [first, last]
            except Exception as error:
                rest = [*[first] * (begin == 0), partial(each, error), last]
            for job in rest:
                self._submit(job)

        waiter.submit(copy_chunks)

    def give_back(
        self, host: torch.Tensor, part: slice, output: torch.Tensor
    ) -> torch.Stream | None:
        """Begin to copy ``part`` of what ``fetch`` gave, and release it; returns the stream."""
        stream = self._streams[output.device] if _compat.has_streams(output) else None
        if stream is None:
            output.copy_((host[part] if host.layout == torch.strided else host).to(output.device))
            return None
        with _compat.on_stream(stream):
            output.copy_(host[part], non_blocking=True)
        output.record_stream(stream)
        with self._lock:
            for block, used in self._arenas.get(output.device, ()):
                used.pop(host.data_ptr() - block.data_ptr(), None)
        return stream

    def join(self) -> None:
        """Let the current streams wait for the copies, which a failed transfer does not."""
        for stream in [*self._streams.values(), *itertools.chain(*self._chunk_streams.values())]:
            torch.accelerator.current_stream(stream.device).wait_stream(stream)

    def release(self) -> None:
        """Free the pinned memory. The allocator keeps it until the copies in flight have run."""
        with self._lock:
            self._arenas, self.chunks = {}, Chunks()

    def close(self) -> None:
        self.release()
        if (waiter := self._waiter) is not None:
            self._waiter = None
            waiter.close(waits=False)

    def _take(self, size: int, device: torch.device) -> torch.Tensor:
        """First fit. Blocks are powers of two, to which PyTorch would round them anyway."""
        needed = -(-size // _ALIGNMENT) * _ALIGNMENT
        with self._lock:
            arena = self._arenas.setdefault(device, [])
            for block, used in arena:
                free = 0
                for begin, end in [*sorted(used.items()), (len(block), 0)]:
                    if begin - free >= needed:
                        used[free] = free + needed
                        return block[free : free + size]
                    free = end
            length = max(1 << (needed - 1).bit_length(), _LEAST_BLOCK)
            arena.append((block := pinned(length), {0: needed}))
            return block[:size]
