"""Decodes a message of dgc or topk on a GPU, by section 6 of docs/spec/device-message.md."""

import math
import struct

import numpy as np

BITS = {"f32": 32, "bf16": 16, "f16": 16, "int8": 8, "int4": 4}


def _words(n, k, values):
    """Return L, and the words of a section's scales, skips, highs and entries."""
    low = (n // k).bit_length() - 1
    scales = {"f16": 1, "int8": -(-k // 512), "int4": -(-k // 512)}.get(values, 0)
    skips = (n - 1) >> min(max(low + 9, 11), 31)
    return low, (scales, skips, -(-(k + (n - 1 >> low)) // 32), -(-k * (low + BITS[values]) // 32))


def length(tensors, values):
    words = 2 + sum(sum(_words(n, k, values)[1]) for n, k in tensors)
    return -(-words // 4) * 16


def _value(symbol, values, scales, entry):
    if values in ("f32", "bf16"):
        return struct.unpack("<f", struct.pack("<I", symbol << 32 - BITS[values]))[0]
    if values == "f16":
        shift = math.frexp(scales[0])[1] - 15 if scales[0] else 0
        return math.ldexp(struct.unpack("<e", struct.pack("<H", symbol))[0], shift)
    levels = np.float32(2 ** (BITS[values] - 1) - 1)
    return float((np.float32(symbol) - levels) / levels * np.float32(scales[entry // 512]))


def decode(message, tensors, values):
    """tensors: n and k of each. Returns the serial, and all their elements."""
    serial, obstacles = struct.unpack_from("<II", message)
    assert obstacles == 0
    at, elements = 8, []
    for n, k in tensors:
        low, words = _words(n, k, values)
        parts = []
        for count in words:
            parts.append(message[at : at + 4 * count])
            at += 4 * count
        scales, skips = np.frombuffer(parts[0], "<f4").tolist(), np.frombuffer(parts[1], "<u4")
        highs, fields = (
            np.unpackbits(np.frombuffer(p, np.uint8), bitorder="little") for p in parts[2:]
        )
        width, dense, indices = low + BITS[values], [0.0] * n, []
        for entry, bit in enumerate(np.flatnonzero(highs).tolist()):
            own = fields[entry * width : (entry + 1) * width]
            field = int.from_bytes(np.packbits(own, bitorder="little"), "little")
            indices.append(bit - entry << low | field % 2**low)
            dense[indices[-1]] = _value(field >> low, values, scales, entry)
        assert len(set(indices)) == k
        starts = np.arange(1, len(skips) + 1) << min(max(low + 9, 11), 31)
        assert skips.tolist() == np.searchsorted(indices, starts).tolist()
        elements += dense
    return serial, elements
