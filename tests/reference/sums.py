"""The plugin's coded sums, written from docs/spec/history.md 1.1 alone."""

import numpy as np

from reference.cascade import read_stream
from reference.decoder import Budget, decode_tensor
from reference.wire import Reader, corrupt

SECTION = 16384


def deinterleaved(values, group):
    return np.array(list(values), "<u4").reshape(-1, group // 2, 2).transpose(0, 2, 1).ravel()


def number(reader, size):
    return int.from_bytes(reader.take(size, "number"), "little")


def lower_halves(reader, n, divisor):
    s = 0 if divisor == 1 else divisor.bit_length()
    k = s and s + 4
    fields, used = bytes(reader.take(number(reader, 2), "fields")), 0
    counts = deinterleaved(read_stream(reader, n), 32).tolist()
    errors = deinterleaved(read_stream(reader, n), 32).tolist() if s else [0] * n
    for count, error in zip(counts, errors, strict=True):
        if count > 16 - k:
            raise corrupt("sums: count")
        above = max(count - 1, 0)
        field = int.from_bytes(fields[used // 8 : used // 8 + 3], "little") >> used % 8
        used += above + s
        product = (2 * field + 1) << (16 - count) | error % 16 << s | (field >> above) % 2**s
        yield (product - 2**k // 2 - divisor // 2) * pow(divisor, -1, 2**16) % 2**16
    if -(-used // 8) != len(fields):
        raise corrupt("sums: size of the fields")


def decode(body, size):
    reader, n = Reader(body, "sums"), -(-size // 128) * 32
    divisor, length = number(reader, 1), number(reader, 4)
    sections = Reader(reader.take(length, "sections"), "sums")
    _, _, upper = decode_tensor(body[5 + length : -16], 0, 0, Budget(2 * n))
    if divisor not in range(1, 32, 2) or size % 4 or len(upper) != 2 * n:
        raise corrupt("sums: divisor or size")
    lower = []
    for first in range(0, n, SECTION):
        lower += lower_halves(sections, min(SECTION, n - first), divisor)
    sections.finish()
    words = np.frombuffer(upper, "<u2").astype("<u4") << 16 | np.array(lower, "<u4")
    return deinterleaved(words, 16).tobytes()[:size]
