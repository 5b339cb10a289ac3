"""Tensors that wait in memory in compressed form."""

from __future__ import annotations

import numpy as np

from gradwire import _core
from gradwire._coding.options import compress_options
from gradwire._tensors.arrays import Bytes
from gradwire.dtypes import numpy_dtype

_BLOCK_BYTES = 1 << 20


class Packed:
    """A copy of a tensor's bytes, as blocks compressed at level 0."""

    def __init__(self, data: Bytes, dtype: str) -> None:
        options = compress_options("lossless", 0, "auto", "hybrid", 1, False)
        width = numpy_dtype(dtype).itemsize
        blocks = (data[at : at + _BLOCK_BYTES] for at in range(0, data.size, _BLOCK_BYTES))
        self._size = data.size
        self._frames = [_core.compress(x, dtype, (x.size // width,), options) for x in blocks]

    def unpack(self, *, last: bool = False) -> Bytes:
        """Return the bytes. last: free each block once it is read; the copy is then spent."""
        data = np.empty(self._size, np.uint8)
        for number, at in enumerate(range(0, self._size, _BLOCK_BYTES)):
            frame = np.frombuffer(self._frames[number], np.uint8)
            _core.decompress_into(frame, data[at : at + _BLOCK_BYTES], _BLOCK_BYTES, 1)
            if last:
                self._frames[number] = b""
        return data
