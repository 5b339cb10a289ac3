"""The pinned buffers through which lossy gradients and their means cross in chunks.

Between two chunks, error feedback has swept the CPU's caches, and each call of PyTorch then costs
tens of microseconds. So the buffers are reused, together with their views.
"""

from __future__ import annotations

from collections import deque

import torch

CHUNK_BYTES = 2**22
_DTYPES = (torch.float32, torch.bfloat16, torch.float16, torch.int64)


def pinned(size: int) -> torch.Tensor:
    with torch.inference_mode(False):
        return torch.empty(size, dtype=torch.uint8, device="cpu", pin_memory=True)


class Chunk:
    def __init__(self, size: int) -> None:
        memory = pinned(size)
        with torch.inference_mode(False):  # Any thread may write to them, in either mode.
            self.views = {dtype: memory.view(dtype) for dtype in _DTYPES}
        self.array = memory.numpy()
        self.read: torch.Event | None = None  #: The device has read it after this event.


class Chunks:
    """Threads may take and give back chunks at once."""

    def __init__(self) -> None:
        self._free: deque[Chunk] = deque()

    def take(self, size: int) -> Chunk:
        """Return one of at least ``size`` or ``CHUNK_BYTES`` bytes, whichever is less."""
        size = min(1 << max(size - 1, 4095).bit_length(), CHUNK_BYTES)
        for _ in range(len(self._free)):
            try:
                chunk = self._free.popleft()
            except IndexError:
                break
            if len(chunk.array) < size:  # PyTorch frees it once the copies from it have run.
                continue
            if chunk.read is None or chunk.read.query():
                chunk.read = None
                return chunk
            self._free.append(chunk)
        return Chunk(size)

    def give_back(self, chunk: Chunk) -> None:
        self._free.append(chunk)
