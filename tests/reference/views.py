"""Tensors that are read out of another entry of an archive (section 8.3 of format.md)."""

from __future__ import annotations

import itertools
import math
import struct
from collections.abc import Sequence

from .archive import NamedArray, TakeBudget
from .wire import corrupt

PREFIX = "gradwire:view:"


def with_views(
    entries: Sequence[NamedArray], attachments: int, take_budget: TakeBudget
) -> list[NamedArray]:
    """The entries, with the tensor that each view stands for in place of its description."""
    first = end = len(entries) - attachments
    while end < len(entries) and entries[end][0].startswith(PREFIX):
        end += 1
    resolved = list(entries)
    for index in range(first, end):
        name, dtype, shape, octets = entries[index]
        if dtype != "u64" or len(shape) != 1 or shape[0] % 2 or not 2 <= shape[0] <= 66:
            raise corrupt(f"view {name!r}: invalid description")
        base, offset, *axes = struct.unpack(f"<{shape[0]}Q", octets)
        sizes, strides = axes[: len(axes) // 2], axes[len(axes) // 2 :]
        if base >= len(entries) or first <= base < end:
            raise corrupt(f"view {name!r}: base {base}")
        _, dtype, shape, octets = entries[base]
        last = offset + sum((size - 1) * step for size, step in zip(sizes, strides, strict=True))
        if not 1 <= math.prod(sizes) <= 2**56 or last >= math.prod(shape):
            raise corrupt(f"view {name!r}: not within its base")
        width = len(octets) // math.prod(shape)
        take_budget(width * math.prod(sizes), "view")
        starts = (
            width * (offset + sum(i * step for i, step in zip(at, strides, strict=True)))
            for at in itertools.product(*map(range, sizes))
        )
        elements = b"".join(octets[start : start + width] for start in starts)
        resolved[index] = name.removeprefix(PREFIX), dtype, tuple(sizes), elements
    if len({name for name, *_ in resolved[:end]}) < end:
        raise corrupt("a view has the name of a tensor")
    return resolved
