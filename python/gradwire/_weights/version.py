"""One version of a store, whose tensors the library restores one at a time."""

from __future__ import annotations

import math

import numpy as np

from gradwire import _core
from gradwire._tensors.arrays import RawTensor
from gradwire.dtypes import numpy_dtype

#: The dtype and shape of tensors, by name.
type Kinds = dict[str, tuple[str, tuple[int, ...]]]


class Version(_core.StoredVersion):
    """Fetches the files that lead to a version, from an anchor or from ``held``."""

    def __init__(
        self, index: _core.StoreIndex, number: int, threads: int, held: _core.HeldVersion | None
    ) -> None:
        super().__init__(index, number, threads, held)
        listed = self.open()
        self.kinds: Kinds = {name: (dtype, tuple(shape)) for name, dtype, shape, _ in listed}
        self.originals = {name: x for name, _, _, x in listed}  #: equal for tied tensors

    def take(self, name: str) -> RawTensor:
        """Restore a tensor, once: its compressed bytes are freed."""
        dtype, shape = self.kinds[name]
        data = np.empty(math.prod(shape) * numpy_dtype(dtype).itemsize, np.uint8)
        self.read(name, data)
        self.discard(name)
        return RawTensor(data, dtype, shape)
