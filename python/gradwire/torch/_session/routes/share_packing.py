"""Converts between a rank's share of a lossy all-reduce and the whole bucket.

Such a share consists of whole parameters, whereas error feedback works on buckets. All other
shares are equal runs of values, for which these functions do nothing.
"""

from __future__ import annotations

import math

import numpy as np
import torch

from gradwire.torch import _packing
from gradwire.torch._layout import ALL_REDUCE, Layout
from gradwire.torch._loop.reducer import LossyReducer


def is_by_parameter(layout: Layout) -> bool:
    return layout.is_split and bool(layout.names) and layout.operation == ALL_REDUCE


def spread(lossy: LossyReducer | None, layout: Layout, share: torch.Tensor) -> torch.Tensor:
    """Return a bucket in which other ranks' parameters are zeros, in pages that stay untouched."""
    size = share.element_size() * sum(map(math.prod, layout.shapes))
    bucket = torch.from_numpy(np.zeros(size, np.uint8)).view(share.dtype)
    unpack(lossy, layout, share, bucket)
    return bucket


def pack(lossy: LossyReducer | None, layout: Layout, bucket: torch.Tensor) -> torch.Tensor:
    if lossy is None or not is_by_parameter(layout):
        return bucket
    return torch.cat([bucket[:0], *lossy.means.own_parts(layout, bucket).values()])


def unpack(
    lossy: LossyReducer | None, layout: Layout, share: torch.Tensor, bucket: torch.Tensor
) -> None:
    if lossy is not None and share is not bucket and len(share):
        _packing.unpack(share, lossy.means.own_parts(layout, bucket).values())
