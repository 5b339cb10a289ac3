"""Rebuilds the files of an archive of source kind 5 (section 8.2 of format.md)."""

from __future__ import annotations

import io
import math
import zlib
from collections.abc import Sequence

import numpy as np
import zstandard

from .archive import NamedArray
from .wire import Reader, corrupt

#: Content (None for a folder), permission bits and modification time in nanoseconds.
File = tuple[bytes | None, int, int]


def file_bytes(reader: Reader, entry: NamedArray) -> bytes:
    _, _, shape, data = entry
    has_axes, transform = divmod(reader.varint("transform", 0, 12), 8)
    if transform > 4 or (has_axes and transform == 2):
        raise corrupt("layout: unknown transform")
    if has_axes:
        axes = [reader.varint("axis") for _ in shape]
        if sorted(axes) != list(range(len(shape))):
            raise corrupt("layout: the axes are not a permutation")
        if data:
            elements = np.frombuffer(data, f"V{len(data) // math.prod(shape)}")
            data = elements.reshape(shape).transpose(axes).tobytes()
    if transform in (1, 4) and data:
        width = len(data) // math.prod(shape)
        data = b"".join(data[at : at + width][::-1] for at in range(0, len(data), width))
    if transform == 2:
        size = reader.varint("size", len(data) + 1, 2**22)
        data = zstandard.decompress(data, max_output_size=size)
        if len(data) != size:
            raise corrupt("layout: a block has another size")
    if transform >= 3:
        expected = reader.varint("size"), reader.varint("crc", 0, 2**32 - 1)
        prefix = reader.take(reader.varint("prefix length", 0, 4096), "prefix")
        deflater = zlib.compressobj(6, wbits=-15, memLevel=8)
        data = deflater.compress(prefix + data) + deflater.flush()
        if (len(data), zlib.crc32(data)) != expected:
            raise corrupt("layout: a deflate stream differs from the original")
    return data


def rebuild_files(layout: bytes, entries: Sequence[NamedArray]) -> dict[bytes, File]:
    reader = Reader(layout, "layout")
    contents = [file_bytes(reader, entry) for entry in entries]
    main, others = ([io.BytesIO(content) for content in contents] for _ in range(2))
    files: dict[bytes, File] = {}
    for _ in range(reader.varint("count")):
        path = reader.take(reader.varint("path length"), "path")
        is_folder, mode = divmod(reader.varint("mode", 0, 1023), 512)
        is_plain = b"\0" not in path and not {b"", b".", b".."} & set(path.split(b"/"))
        if path in files or not (is_plain or path == (b"." if is_folder else b"")):
            raise corrupt(f"layout: path {path!r}")
        zigzag = reader.varint("seconds")
        time = (zigzag >> 1 ^ -(zigzag & 1)) * 10**9 + reader.varint("nanoseconds", 0, 10**9 - 1)
        content = b""
        for _ in range(reader.varint("segments", 0, 0 if is_folder else reader.left)):
            index = reader.varint("entry", 0, len(entries) - 1)
            stream = (others if path else main)[index]
            content += stream.read(reader.varint("length", 0, len(contents[index]) - stream.tell()))
        files[path] = (None if is_folder else content, mode, time)
    reader.finish()
    return files
