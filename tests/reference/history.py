"""Coded pieces and replies, written from docs/spec/history.md alone."""

import struct
from itertools import takewhile

import numpy as np
import xxhash

from reference import delta, sections, sums
from reference.cascade import read_stream
from reference.check import Outline
from reference.decoder import DELTA_PIPELINE, Budget, decode_tensor, read_dtype
from reference.wire import Reader, corrupt

BLOCK, PAGE, SEGMENT = 2**15, 2**12, 2**21
RECORD = struct.Struct("<IHHI")
PLAIN, TENSOR, CONTINUED, CONSTANT, REFERENCE, DELTA, STRONG_DELTA, SUMS = range(8)
TRAILER = struct.Struct("<QII")
NO_NOTE, RELEASE, DEMAND, LIFETIME = range(4)
DONE, AGAIN, LOST = range(1, 4)


def write_reply(kind, number=0, value=0):
    fields = struct.pack("<IIQ", kind, number, value)
    return fields + struct.pack("<Q", xxhash.xxh3_64_intdigest(fields))


def read_reply(stream):
    """Return its kind, number and value."""
    fields = struct.unpack_from("<IIQ", reply := stream.read(24))
    if reply != write_reply(*fields):
        raise corrupt("reply")
    return fields


def checksum(data, table=None, trailer=b""):
    value = 0 if table is None else xxhash.xxh3_64_intdigest(table)
    if trailer:
        value = value * 0x9E3779B97F4A7C15 + xxhash.xxh3_64_intdigest(trailer)
    for at in range(0, len(data), BLOCK):
        value = value * 0x9E3779B97F4A7C15 + xxhash.xxh3_64_intdigest(data[at : at + BLOCK])
    return value % 2**64


def apply_delta(body, old):
    reader, block, n = Reader(body, "delta"), bytearray(old), len(old) // 2
    for plane in range(2):
        count = int.from_bytes(reader.take(2, "count"), "little")
        if count == 0:
            continue
        steps = [0] + [1] * (n - 1) if count == 65535 else reader.take(count, "steps")
        position = 0
        for step, difference in zip(steps, read_stream(reader, len(steps)), strict=True):
            position += step
            if position >= n or len(steps) > n:
                raise corrupt("delta: position")
            block[2 * position + plane] = (block[2 * position + plane] + int(difference)) % 256
    block[2 * n :] = reader.take(len(old) % 2, "last byte")
    reader.finish()
    return bytes(block)


def apply_strong_delta(body, old):
    parts = sections.read_sections(body, 0, sections.DELTA, "delta")
    reader = Reader(parts[sections.TENSOR].payload, "delta")
    dtype, item_bytes = read_dtype(reader)
    dims = tuple(reader.varint("dims") for _ in range(reader.u8("ndim", 0, 32)))
    outline = Outline(dtype, item_bytes, dims, body, checksums=False, in_archive=True)
    if reader.u8("pipeline") != DELTA_PIPELINE or outline.n * item_bytes != len(old):
        raise corrupt("delta: pipeline or size")
    fields = delta.read_fields(reader, outline, has_grid=False, hash_bytes=0)
    words = np.frombuffer(old, f"<u{item_bytes}")
    return delta.decode_chunks(outline, fields, parts, words) if fields.changed else old


class History:
    """The receiving end of one connection, with memory for everything."""

    def __init__(self):
        self.slots, self.kinds_seen = {}, set()
        #: Each trailer's note and number.
        self.notes = []

    def decode(self, payload, size):
        """Return the piece and its checksum."""
        reader, piece, tensor = Reader(payload, "piece"), b"", b""
        table = bytes(reader.take(RECORD.size * -(-size // BLOCK), "table"))
        uses_slots = False
        kinds = [record[2] for record in RECORD.iter_unpack(table)]
        for index, (segment, page, kind, length) in enumerate(RECORD.iter_unpack(table)):
            body, wanted = bytes(reader.take(length, "body")), min(BLOCK, size - len(piece))
            if bool(tensor) != (kind == CONTINUED) or (body and kind in (CONTINUED, REFERENCE)):
                raise corrupt("record")
            if kind == TENSOR:
                _, _, tensor = decode_tensor(body, 0, 0, Budget(size))
            if kind == SUMS:
                blocks = 1 + len(list(takewhile(CONTINUED.__eq__, kinds[index + 1 :])))
                tensor = sums.decode(body, min(blocks * BLOCK, size - len(piece)))
            if kind in (TENSOR, SUMS, CONTINUED):
                block, tensor = tensor[:BLOCK], tensor[BLOCK:]
            elif kind == PLAIN:
                block = body
            elif kind == CONSTANT and length == 8:
                block = (body * (BLOCK // 8))[:wanted]
            elif kind in (REFERENCE, DELTA, STRONG_DELTA) and (segment, page) in self.slots:
                block = self.slots[segment, page]
                block = apply_delta(body, block) if kind == DELTA else block
                block = apply_strong_delta(body, block) if kind == STRONG_DELTA else block
            else:
                raise corrupt("kind or slot")
            if len(block) != wanted or (segment and page * PAGE + wanted > SEGMENT):
                raise corrupt("size of a block")
            if segment:
                self.slots[segment, page], uses_slots = block, True
            self.kinds_seen.add(kind)
            piece += block
        used = len(table) + sum(record[3] for record in RECORD.iter_unpack(table))
        trailer = bytes(reader.take(TRAILER.size * (uses_slots or used < len(payload)), "trailer"))
        if trailer:
            self.notes.append(TRAILER.unpack(trailer)[1:])
        reader.finish()
        if tensor:
            raise corrupt("size of a tensor")
        return piece, checksum(piece, table, trailer)
