"""Pipeline 7, `cascade` (section 13 of format.md).

In: the parameters, the `scales` section and coded chunks. Out: the bytes of the elements.
Assumes: nothing about the bytes.
"""

from __future__ import annotations

from .wire import BitReader, Reader, bytes_for, corrupt, features_seen

BLOCK = 16384
MODES = ("stored", "constant", "tier", "sparse", "packed")
ZERO_MAP, UPPER_HALF, ALL_ZERO = 1, 2, 4
FLAGS = {"bf16": ZERO_MAP, "f16": ZERO_MAP, "f32": ZERO_MAP | UPPER_HALF}
PLANES = {"bf16": 2, "f16": 3, "f32": 4}


def read_bitmap(data: bytes, n: int) -> list[int]:
    reader = BitReader(data, "bitmap")
    bits = [reader.take(1) for _ in range(n)]
    reader.finish()
    return bits


def merge(bits: list[int], where_clear: bytes, where_set: bytes) -> bytes:
    sources = iter(where_clear), iter(where_set)
    return bytes(next(sources[bit]) for bit in bits)


def read_codes(reader: Reader, n: int) -> list[int]:
    codes: list[int] = []
    for first in range(0, n, 128):
        group = reader.take((min(128, n - first) + 3) // 4, "tier codes")
        codes += [byte >> shift & 3 for shift in (6, 4, 2, 0) for byte in group]
    if any(codes[n:]):
        raise corrupt("tier codes: padding bits are set")
    return codes[:n]


def read_stream(reader: Reader, n: int, depth: int = 1) -> bytes:
    """Section 13.3."""
    if n == 0:
        return b""
    if depth > 8:
        raise corrupt("stream: nested more than 8 deep")
    mode = MODES[reader.u8("stream mode", 0, 4)]
    features_seen.add(f"stream/{mode}")
    if mode == "stored":
        return reader.take(n, "stored symbols")
    if mode == "constant":
        return reader.take(1, "constant symbol") * n
    if mode == "tier":
        values, codes = reader.take(3, "tier values"), read_codes(reader, n)
        deferred = reader.varint("deferred", codes.count(3), codes.count(3))
        rest = iter(read_stream(reader, deferred, depth + 1))
        return bytes(next(rest) if code == 3 else values[code] for code in codes)
    if mode == "sparse":
        common = reader.take(1, "common symbol")
        bits = read_bitmap(read_stream(reader, bytes_for(n), depth + 1), n)
        return merge(bits, common * n, read_stream(reader, sum(bits), depth + 1))
    mask, symbols = reader.u8("packed mask"), bytes(n)
    for k in range(8):
        if mask >> k & 1:
            bits = read_bitmap(reader.take(bytes_for(n), "packed bits"), n)
            symbols = bytes(s | bit << k for s, bit in zip(symbols, bits, strict=True))
    return symbols


def join(dtype: str, exponent: int, p1: int, p2: int = 0, p3: int = 0) -> bytes:
    if dtype == "f16" and (exponent > 31 or p2 > 7):
        raise corrupt("block: an exponent or fraction does not fit f16")
    middle = exponent << 3 | p2 if dtype == "f16" else exponent
    upper = ((p1 & 128) << 8 | middle << 7 | p1 & 127).to_bytes(2, "little")
    return bytes([p3, p2]) + upper if dtype == "f32" else upper


class Cascade:
    """Sections 13.1 and 13.2. `scales` is None when the section is absent."""

    def __init__(
        self, parameters: Reader, dtype: str, item_bytes: int, n: int, scales: bytes | None
    ) -> None:
        self.dtype, self.item_bytes = dtype, item_bytes
        self.columns = parameters.varint("columns", 0, min(n, 65536) if dtype in PLANES else 0)
        self.column_scales = bytes(self.columns)
        if scales is not None:
            if not self.columns:
                raise corrupt("scales: present without columns")
            features_seen.add("cascade/column scales")
            reader = Reader(scales, "scales")
            self.column_scales = read_stream(reader, self.columns)
            reader.finish()

    def decode_chunk(self, payload: bytes, first: int, count: int) -> bytes:
        reader = Reader(payload, "chunk")
        blocks = [
            self.decode_block(reader, first + at, min(BLOCK, count - at))
            for at in range(0, count, BLOCK)
        ]
        reader.finish()
        return b"".join(blocks)

    def decode_block(self, reader: Reader, first: int, n: int) -> bytes:
        flags = reader.u8("block flags")
        features_seen.add(f"block/{flags}")
        if flags == ALL_ZERO:
            return bytes(n * self.item_bytes)
        if flags & ~FLAGS.get(self.dtype, 0):
            raise corrupt(f"block flags: {flags} with dtype {self.dtype}")
        if self.dtype not in PLANES:
            planes = [read_stream(reader, n) for _ in range(self.item_bytes)]
            return b"".join(map(bytes, zip(*planes, strict=True)))

        live = read_bitmap(read_stream(reader, bytes_for(n)), n) if flags & ZERO_MAP else [1] * n
        planes = []
        for _ in range(1, 2 if flags & UPPER_HALF else PLANES[self.dtype]):
            of_live = read_stream(reader, sum(live))
            planes.append(merge(live, read_stream(reader, n - sum(live)), of_live))
        predictions = self.read_predictions(reader, first, n)
        residuals = iter(read_stream(reader, sum(live)))
        exponents = [
            (next(residuals) + prediction) % 256 if bit else 0
            for bit, prediction in zip(live, predictions, strict=True)
        ]
        return b"".join(join(self.dtype, *parts) for parts in zip(exponents, *planes, strict=True))

    def read_predictions(self, reader: Reader, first: int, n: int) -> list[int]:
        if not self.columns:
            return [0] * n
        positions = [divmod(first % self.columns + i, self.columns) for i in range(n)]
        rows = reader.take(positions[-1][0] + 1, "row scales")
        return [(rows[row] + self.column_scales[column] + 1) >> 1 for row, column in positions]
