"""The size of ndzip's output for a one-dimensional f32 array, calculated from its format.

ndzip (https://github.com/celerity/ndzip) has no package that a benchmark could install.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

_BLOCK, _GROUP = 4096, 32


def ndzip_bytes(bits: NDArray[np.uint32]) -> int:
    """A block stores differences of neighbors by bit planes, and omits the planes that are zero."""
    blocks, uncoded = divmod(bits.size, _BLOCK)
    words = blocks * (1 + _BLOCK // _GROUP) + uncoded  # A block has an offset, and a group a mask.
    whole = bits[: blocks * _BLOCK].reshape(blocks, _BLOCK)
    for start in range(0, blocks, 16):
        part = whole[start : start + 16]
        residuals = part << 1 | part >> 31
        residuals[:, 1:] -= residuals[:, :-1].copy()
        residuals ^= (residuals >> 31) * np.uint32(2**31 - 1)
        masks = np.bitwise_or.reduce(residuals.reshape(-1, _GROUP), axis=1)
        words += int(np.count_nonzero(np.unpackbits(masks.view(np.uint8))))
    return 4 * words
