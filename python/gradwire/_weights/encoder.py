"""From the tensors of a version to its files, one tensor at a time.

Each version is coded as a delta and as a whole. The whole is the next version's reference, and the
anchor where one is due. The last reference is freed as the new one grows.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from gradwire import _core
from gradwire._coding.options import Coding, compress_options
from gradwire._storage.places import errors_name
from gradwire._tensors.arrays import Bytes, RawTensor, location
from gradwire._tensors.nested import STRUCTURE
from gradwire._weights.chain import Link, release, restore
from gradwire._weights.pages import Pages

# From this size on glibc maps each allocation, so that a freed piece goes back to the system.
_PIECE_BYTES = 32 << 20


@dataclass(frozen=True)
class Encoded:
    """A version that is ready to be uploaded."""

    frames: dict[int | None, Pages]  #: by the version that each needs; None for the anchor
    whole: Link  #: may share memory with the anchor, so it is read only after the upload
    changed: int
    elements: int


def encode_version(
    tensors: Mapping[str, Any],
    read: Callable[[str, Any], RawTensor],
    plan: _core.StorePlan,
    coding: Coding,
    threads: int,
    base: Sequence[Link],
) -> Encoded:
    """Encode a version, and use up ``base``, the files that restore ``plan.base``, if any.

    read: makes a private copy of a tensor. Raises BadFileError for the base.
    """
    is_anchor = plan.needs_anchor or not base
    fast = compress_options("lossless", 0, "auto", "hybrid", threads, True)
    is_bounded = bool(base and coding.error)
    spared = coding.sparing.exact_names(tensors) if coding.error else set()
    whole, delta = _Whole(coding.options if is_anchor else fast), _Delta(coding, base, spared)

    def add(name: str) -> None:
        with errors_name(None, name):
            raw, place = read(name, tensors[name]), location(tensors[name]) or name
            if base:
                delta.add(name, raw, place)
            if not is_bounded:
                release(base, name)
                whole.add(name, raw, place)

    for name in tensors:
        add(name)
    frames: dict[int | None, Pages] = {}
    if base:
        pages = delta.finish()
        frames[plan.base if _core.is_delta(np.frombuffer(pages, np.uint8)) else None] = pages
    if is_bounded:  # the next reference is what subscribers decode
        file = _core.VersionFile(plan.version, plan.base, len(pages), "", delta.size, "", "")
        link = Link(file, memoryview(pages), threads)
        for name in tensors:
            whole.add(name, _take([*base, link], name), link.original(name))
    pages, state = whole.finish(), _core.state_hash(whole.hashed)
    if is_anchor:
        frames.setdefault(None, pages)
    file = _core.VersionFile(plan.version, None, len(pages), "", whole.size, state, "")
    changed = delta.changed if base else whole.elements
    return Encoded(frames, Link(file, pages, threads), changed, whole.elements)


def _take(chain: Sequence[Link], name: str) -> RawTensor:
    raw = restore(chain, name)
    release(chain, name)
    return raw


class _Archive:
    """An archive that is collected in pieces, since a growing buffer would be held twice."""

    def __init__(self, options: _core.CompressOptions) -> None:
        self._writer = _core.ArchiveWriter(options)
        self._pieces: list[Bytes] = []
        self._drained = self._count = 0
        self._first: dict[Hashable, int] = {}
        self.size = 0  #: of the tensors

    def finish(self) -> Pages:
        front, back = self._writer.finish_drained()
        pieces, self._pieces = [back, *reversed(self._pieces), front], []
        pages = Pages(sum(piece.size for piece in pieces))
        while pieces:
            pages.write(pieces.pop().data)
        return pages

    def _begin(self, name: str, raw: RawTensor, key: Hashable) -> bool:
        """Return whether the tensor has to be added; one with an earlier key becomes an alias."""
        if self._writer.size() - self._drained >= _PIECE_BYTES:
            self._pieces.append(self._writer.drain())
            self._drained = self._writer.size()
        index, first = self._count, self._first.setdefault(key, self._count)
        self._count += 1
        self.size += raw.data.size
        if first != index:
            self._writer.add_alias(name, first)
        return first == index


class _Whole(_Archive):
    """All tensors of a version, each on its own."""

    def __init__(self, options: _core.CompressOptions) -> None:
        super().__init__(options)
        self.hashed: list[_core.HashedTensor] = []
        self.elements = 0

    def add(self, name: str, raw: RawTensor, place: Hashable) -> None:
        found = _core.xxh3_64(raw.data)
        self.hashed.append(_core.HashedTensor(name, raw.dtype, raw.shape, found))
        self.elements += 0 if name == STRUCTURE else math.prod(raw.shape)
        if self._begin(name, raw, (place, found)):
            self._writer.add(name, *raw)


class _Delta(_Archive):
    """All tensors of a version, each against that of the same name in the base."""

    def __init__(self, coding: Coding, base: Sequence[Link], spared: set[str]) -> None:
        super().__init__(coding.options)
        self._coding, self._base, self._spared = coding, base, spared
        self._kinds = base[-1].kinds() if base else {}
        self._changed: dict[Hashable, int] = {}
        self.changed = 0

    def add(self, name: str, raw: RawTensor, place: Hashable) -> None:
        has_former = name != STRUCTURE and self._kinds.get(name) == (raw.dtype, raw.shape)
        former = restore(self._base, name).data if has_former else None
        error = 0 if name in self._spared else self._coding.error
        # Tied tensors stay tied only if their references were equal, too.
        key = place, error, _core.xxh3_64(raw.data), former is None or _core.xxh3_64(former)
        if self._begin(name, raw, key):
            if former is None:
                self._writer.add(name, *raw)
                self._changed[key] = 0 if name == STRUCTURE else math.prod(raw.shape)
            else:
                self._changed[key] = self._writer.add_delta(name, *raw, former, error)[1]
        self.changed += self._changed[key]
