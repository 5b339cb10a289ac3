"""The chunks of pipeline 11, `hybrid_huffman` (section 15 of format.md)."""

from __future__ import annotations

import functools
import re
from pathlib import Path

from .cascade import PLANES, join, read_stream
from .chunk import Entry, Tensor
from .entropy import huffman_stream, read_code_lengths, read_flags, segments
from .wire import Reader, corrupt, features_seen, unsupported

PIPELINE = 11
BLOCK, GROUP, ESCAPE, DYNAMIC = 16384, 32, 15, 63
PREDICTORS = ("constant", "previous", "mean")
TABLES_FILE = Path(__file__).resolve().parents[2] / "src/lossless/hybrid_huffman/fixed_tables.inc"


@functools.cache
def fixed_tables() -> list[dict[int, int]]:
    """Section 15.4: the code length of each symbol, by table."""
    rows = re.findall(r"^\{(.*)\},$", TABLES_FILE.read_text(), re.MULTILINE)
    return [dict(enumerate(map(int, row.split(",")))) for row in rows]


def read_symbols(reader: Reader, table: int, count: int) -> list[int]:
    features_seen.add("hybrid/dynamic" if table == DYNAMIC else "hybrid/fixed")
    if table == DYNAMIC:
        lengths = read_code_lengths(reader, 0, 15)
    elif table < len(fixed_tables()):
        lengths = fixed_tables()[table]
    else:
        raise unsupported(f"index: fixed table {table}")
    counts = segments(count, 1 if count < 1024 else 4)
    features_seen.add(f"hybrid/{len(counts)} streams")
    sizes = [reader.unsigned(2, "size") for _ in counts]
    streams = [reader.take(size, "stream") for size in sizes]
    return [
        symbol
        for stream, n in zip(streams, counts, strict=True)
        for symbol in huffman_stream(stream, lengths, n, "stream")
    ]


def restore_exponents(predictor: str, prediction: int, residuals: list[int]) -> list[int]:
    """Section 15.3."""
    exponents = []
    for i, residual in enumerate(residuals, 1):
        exponents.append((prediction + residual) % 256)
        if predictor == "previous":
            prediction = exponents[-1]
        elif predictor == "mean" and i % GROUP == 0:
            signed = [(r + 128) % 256 - 128 for r in residuals[i - GROUP : i]]
            prediction += (sum(signed) + 16) >> 5
    return exponents


def decode_block(reader: Reader, dtype: str, choice: int, count: int) -> list[bytes]:
    if choice & 3 == 3:
        raise corrupt("index: predictor 3")
    predictor = PREDICTORS[choice & 3]
    features_seen.add(f"hybrid/{predictor}")
    first = reader.u8("first")
    symbols = read_symbols(reader, choice >> 2, count)
    if ESCAPE in symbols:
        features_seen.add("hybrid/escape")
    exact = 7 if predictor == "previous" else 9
    residuals = [reader.u8("escapes") if s == ESCAPE else s - exact for s in symbols]
    exponents = restore_exponents(predictor, first, residuals)
    planes = [read_stream(reader, count) for _ in range(1, PLANES[dtype])]
    return [join(dtype, *parts) for parts in zip(exponents, *planes, strict=True)]


def decode_chunk(tensor: Tensor, entry: Entry, payload: bytes, count: int) -> bytes:
    """Section 15.2."""
    reader = Reader(payload, "chunk")
    is_zero = read_flags(reader, count, "zeros") if entry.kind == 1 else [False] * count
    zeros = sum(is_zero)
    sizes = [min(BLOCK, count - zeros - at) for at in range(0, count - zeros, BLOCK)]
    if len(sizes) != len(entry.choices):
        raise corrupt(f"index: {len(entry.choices)} blocks for {count - zeros} values")
    features_seen.update({f"hybrid/{len(sizes)} blocks", *(["hybrid/zeros"] if zeros else [])})
    values = []
    for choice, size in zip(entry.choices, sizes, strict=True):
        values += decode_block(reader, tensor.dtype, choice, size)
    is_negative = [False] * zeros
    if entry.kind == 1 and reader.left:
        features_seen.add("hybrid/signs")
        is_negative = read_flags(reader, zeros, "signs of zeros")
    reader.finish()
    signed_zeros = (bytes(tensor.item_bytes - 1) + bytes([128 * sign]) for sign in is_negative)
    sources = iter(values), signed_zeros
    return b"".join(next(sources[flag]) for flag in is_zero)
