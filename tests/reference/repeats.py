"""The two kinds of chunks of pipeline `repeats` (section 14 of format.md)."""

from __future__ import annotations

import math

import zstandard

from .sections import EXACT, TENSOR, read_sections
from .wire import Reader, corrupt, features_seen

PIPELINE = 10


def decode_zstd(payload: bytes, size: int) -> bytes:
    features_seen.add("repeats/zstd")
    try:
        if payload[:4] != b"\x28\xb5\x2f\xfd" or zstandard.frame_content_size(payload) != size:
            raise corrupt(f"chunk: not a zstd frame of {size} bytes")
        return zstandard.ZstdDecompressor().decompress(payload, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise corrupt(f"chunk: {error}") from error


def nested_shape(body: bytes, count: int) -> tuple[int, ...]:
    """Return the dims of a nested body, which must have `count` elements."""
    features_seen.add("repeats/nested")
    reader = Reader(read_sections(body, 0, EXACT, "tensor")[TENSOR].payload, "tensor")
    reader.u8("dtype")
    shape = tuple(reader.varint("dims") for _ in range(reader.u8("ndim", 0, 32)))
    if math.prod(shape) != count or reader.u8("pipeline") == PIPELINE:
        raise corrupt("chunk: the nested body has another size, or nests again")
    return shape
