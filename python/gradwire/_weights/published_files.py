"""The files of a version that the command has published from a folder (format.md 8.2)."""

from __future__ import annotations

import contextlib
from collections import Counter, defaultdict
from collections.abc import Container, Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np

from gradwire import _core
from gradwire._storage.safetensors import map_file
from gradwire._tensors.arrays import Bytes
from gradwire._weights.chain import Link
from gradwire._weights.continuation import Continuation
from gradwire.errors import FileError


class Piece(NamedTuple):
    """A range of the bytes of a tensor or an attachment."""

    name: str
    start: int
    end: int


class PublishedFile:
    """One file, as a sequence of pieces."""

    def __init__(self, link: Link, file: _core.LayoutFile, pieces: list[Piece]) -> None:
        self._link, self._pieces = link, pieces
        self.path, self.mode, self.is_main = file.path, file.mode, file.is_main
        self.modified_ns = file.modified[0] * 10**9 + file.modified[1]
        self.size = sum(piece.end - piece.start for piece in pieces)
        self.names = {piece.name for piece in pieces}

    def content(self, version: Continuation) -> Iterator[Bytes]:
        """Yield its bytes. A tensor stays in memory until its last piece."""
        decoded: dict[str, Bytes] = {}
        for name, start, end in self._pieces:
            if name not in decoded:
                decoded[name] = self._link.file_bytes(name, version.read(name))
            yield decoded[name][start:end]
            if end == decoded[name].size:
                del decoded[name]

    def is_at(self, path: Path, version: Continuation) -> bool:
        """Whether a local file has the same content."""
        data = _readable_content(path)
        if data is None or data.size != self.size:
            return False
        for piece in self.content(version):
            if _core.xxh3_64(piece) != _core.xxh3_64(data[: piece.size]):
                return False
            data = data[piece.size :]
        return True

    def references_in(self, path: Path, without: Container[str]) -> Iterator[Bytes]:
        """Cut an earlier version of the file where this one has deltas, whatever its format.

        The hashes of the deltas tell later whether a part is what they start from.
        """
        if (data := _readable_content(path)) is None:
            return
        # A header of another length shifts everything after it.
        for at in {0, data.size - self.size}:
            parts = defaultdict(list)
            for name, start, end in self._pieces:
                if at >= 0 and name not in without and self._link.is_delta(name):
                    parts[name].append(data[at : at + end - start])
                at += end - start
            yield from (x[0] if len(x) == 1 else np.concatenate(x) for x in parts.values())


def published_files(link: Link) -> list[PublishedFile]:
    """Return the files of a folder's version, among them its merged shards, and else nothing."""
    if not any(file.is_folder for file in link.layout.files):
        return []
    files, names = [], link.entry_names()
    offsets: Counter[tuple[bool, int]] = Counter()
    for file in link.layout.files:
        pieces = []
        for segment in file.segments:
            start = offsets[file.is_main, segment.entry]
            offsets[file.is_main, segment.entry] += segment.size
            pieces.append(Piece(names[segment.entry], start, start + segment.size))
        if not file.is_folder:
            files.append(PublishedFile(link, file, pieces))
    return files


def _readable_content(path: Path) -> Bytes | None:
    with contextlib.suppress(FileError):  # The store has the content too.
        if path.is_file():
            return map_file(path)
    return None
