"""The transport's bytes, written from docs/spec/transport-protocol.md alone."""

import socket
import struct
from typing import NamedTuple

import xxhash

from reference.history import History, checksum
from reference.wire import corrupt

HANDLE = struct.Struct("<8s84xBxH16s16s")
GREETING = struct.Struct("<8s16s16s64sBB6x")
HEADER = struct.Struct("<IIIIQBBH")
CODED, POLLED, DEPENDENT, REPEAT = 1, 2, 4, 8


class Piece(NamedTuple):
    message: int
    message_bytes: int
    offset: int
    flags: int
    data: bytes


def write_handle(host, port, secret):
    return HANDLE.pack(b"gradwire", 4, port, socket.inet_aton(host), secret)


def read_handle(handle):
    """Return the IPv4 address, the port and the secret."""
    tag, family, port, address, secret = HANDLE.unpack(handle)
    if (tag, family) != (b"gradwire", 4):
        raise corrupt("not a handle for IPv4")
    return socket.inet_ntoa(address[:4]), port, secret


def write_greeting(secret, version, host, is_reply):
    return GREETING.pack(b"gradwire", secret, version.encode(), host.encode(), is_reply, 1)


def read_greeting(data, secret, is_reply):
    """Return the version and the host name."""
    tag, found, version, host, direction, _ = GREETING.unpack(data)
    if (tag, found, direction) != (b"gradwire", secret, is_reply):
        raise corrupt("not this connection's greeting")
    return version.rstrip(b"\0").decode(), host.rstrip(b"\0").decode()


def header_hash(fields, secret):
    seed = int.from_bytes(secret[:8], "little")
    return struct.pack("<I", xxhash.xxh3_64_intdigest(fields, seed) & 0xFFFFFFFF)


def write_piece(secret, message, message_bytes, index, payload, shift=12, flags=0, check=None):
    check = checksum(payload) if check is None else check
    fields = HEADER.pack(message, message_bytes, index, len(payload), check, shift, flags, 0)
    return fields + header_hash(fields, secret) + payload


def read_piece(stream, secret, history=None):
    fields = stream.read(HEADER.size)
    if stream.read(4) != header_hash(fields, secret):
        raise corrupt("header_hash")
    message, total, index, length, stated, shift, flags, _ = HEADER.unpack(fields)
    offset = index << shift
    if flags >= DEPENDENT + REPEAT or not 12 <= shift <= 18 or offset >= max(total, 1):
        raise corrupt("header")
    size, data = min(1 << shift, total - offset), stream.read(length)
    found = checksum(data)
    if flags & CODED:
        data, found = (history or History()).decode(data, size)
    if found != stated:
        raise corrupt("checksum")
    if len(data) != size:
        raise corrupt("size of the piece")
    return Piece(message, total, offset, flags, data)
