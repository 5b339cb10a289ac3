"""Decodes the GPU's messages as docs/spec/device-message.md says, and as plainly as possible."""

from __future__ import annotations

import functools
import re
import struct
from pathlib import Path

from .wire import corrupt

TABLES_FILE = Path(__file__).resolve().parents[2] / "src/device/codec/tables.inc"
F32, BF16, F16 = 1, 2, 3
TILE, STORED, ESCAPE, K = 4096, 32, 15, 0x01010101


class Words:
    """Reads the parts of a message from a place on."""

    def __init__(self, message: bytes, place: int) -> None:
        self.message, self.at = message, 8 * place

    def take(self, size: int) -> bytes:
        begin, self.at = self.at, self.at + -(-size // 8) * 8
        if self.at > len(self.message):
            raise corrupt("a part does not end within the message")
        if any(self.message[begin + size : self.at]):
            raise corrupt("padding is not zero")
        return self.message[begin : begin + size]

    def integers(self, count: int) -> tuple[int, ...]:
        return struct.unpack(f"<{count}I", self.take(4 * count))


@functools.cache
def codes_of(table: int) -> dict[str, int]:
    lengths = re.findall(r'"(\d{16})"', TABLES_FILE.read_text())[table]
    codes, fraction = {}, 0
    for length, symbol in sorted((int(length), symbol) for symbol, length in enumerate(lengths)):
        codes[f"{fraction:08b}"[:length]] = symbol
        fraction += 256 >> length
    return codes


def from_masks(masks: tuple[int, ...], lane: int) -> int:
    return sum((mask >> lane & 1) << j for j, mask in enumerate(masks))


def residuals_of(bits: str, table: int) -> bytes:
    residuals, at = [], 0
    while at < len(bits):
        symbol = ESCAPE
        if table != STORED:
            code = next(code for code in codes_of(table) if bits.startswith(code, at))
            symbol, at = codes_of(table)[code], at + len(code)
        if symbol == ESCAPE:
            symbol, at = int(bits[at : at + 8], 2), at + 8
        residuals.append(symbol)
    if at != len(bits):
        raise corrupt("a stream does not end with a residual")
    return bytes(residuals)


def exponents_of(residuals: bytes, table: int, mean: int) -> bytes:
    r0, r1 = struct.unpack("<II", residuals)
    if 16 <= table < STORED:
        e0 = (r0 - 7 * K + mean - 1) * K % 2**32
        return struct.pack("<II", e0, (r1 - 7 * K + (e0 >> 24)) * K % 2**32)
    return struct.pack("<II", *((r + (mean - 10) * K) % 2**32 for r in (r0, r1)))


def low_halves(words: Words, eights: int, low_width: int) -> list[int]:
    codes = [low_width] * eights
    if not low_width:
        groups = [words.integers(4) for _ in range(-(-eights // 32))]
        codes = [from_masks(groups[i // 32], i % 32) for i in range(eights)]
    widths = [16 if code == 15 else code for code in codes]
    data, lows = words.take(sum(widths)), []
    for w in widths:
        packed, data = int.from_bytes(data[:w], "little"), data[w:]
        lows += [(packed >> k * w) % 2**w << 16 - w for k in range(8)]
    return lows


def coded_positions(words: Words) -> list[int]:
    masks = words.integers(32)
    mixed = iter(words.take(sum(mask.bit_count() for mask in masks[1::2])))
    positions = []
    for i in range(TILE // 8):
        is_live, is_mixed = (masks[i // 32 * 2 + j] >> i % 32 & 1 for j in (0, 1))
        flags = next(mixed) if is_mixed else 255 * is_live
        positions += [8 * i + k for k in range(8) if flags >> k & 1]
    return positions


def decode_tile(message: bytes, place: int, features: set[str]) -> list[tuple[int, int]]:
    """Return the high and the low half of each value."""
    words = Words(message, place)
    head, lows_place = words.integers(2)
    eights, table, has_map = head % 512 + 1, head >> 9 & 63, head >> 15 & 1
    planes, low_width, least = head >> 16 & 15, head >> 20 & 15, head >> 24
    means, masks = words.take(16), words.integers(planes)
    lengths = [4 * least + from_masks(masks, lane) for lane in range(32)]
    fractions = words.take(8 * eights)
    bits = "".join(f"{word:032b}" for word in words.integers(-(-sum(lengths) // 32)))
    lanes = [residuals_of(bits[sum(lengths[:i]) :][:n], table) for i, n in enumerate(lengths)]
    if [len(lane) for lane in lanes] != [8 * len(range(i, eights, 32)) for i in range(32)]:
        raise corrupt("a stream has too many or too few residuals")
    exponents = b"".join(
        exponents_of(lanes[i % 32][i // 32 * 8 :][:8], table, means[i // 32]) for i in range(eights)
    )
    highs = [f >> 7 << 15 | e << 7 | f & 127 for e, f in zip(exponents, fractions, strict=True)]
    lows = low_halves(Words(message, lows_place), eights, low_width) if lows_place else [0] * TILE
    positions = coded_positions(words) if has_map else range(TILE)
    if -(-len(positions) // 8) != eights:
        raise corrupt("the map does not mark the coded values")
    features |= {("mean", "previous", "stored")[table // 16], "map" if has_map else "no map"}
    features.add("no lows" if not lows_place else "one width" if low_width else "widths")
    tile = [(0, 0)] * TILE
    for position, high, low in zip(positions, highs, lows, strict=False):
        tile[position] = high, low
    return tile


def decode(message: bytes, features: set[str]) -> bytes:
    """Return the values' bytes, and add the names of the features that the message uses."""
    words = Words(message, 0)
    length, count, _, dtype, is_cut = struct.unpack("<IIIHH", words.take(16))
    if 8 * length != len(message) or is_cut not in (0, 1):
        raise corrupt("the header does not fit the message")
    halves = []
    for place in words.integers(-(-count // TILE)):
        halves += decode_tile(message, place, features) if place else [(0, 0)] * TILE
    joined = {
        F32: lambda high, low: struct.pack("<HH", low, high),
        BF16: lambda high, _: struct.pack("<H", high),
        F16: lambda high, low: struct.pack("<H", high & 0x8000 | high << 3 & 0x7FF8 | low >> 13),
    }[dtype]
    return b"".join(joined(*pair) for pair in halves[:count])
