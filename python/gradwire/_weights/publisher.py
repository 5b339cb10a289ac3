"""Publishes versions of a state_dict, as deltas with anchors between."""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np

from gradwire import _core
from gradwire._coding.options import Coding, _whole_number, method_options, thread_count
from gradwire._coding.spared import Exact, Sparing, outlines
from gradwire._storage.archives import check_name
from gradwire._storage.places import errors_name
from gradwire._tensors.arrays import RawTensor, raw_tensor
from gradwire._tensors.nested import STRUCTURE, flatten, has_numbers, is_nested, state_of
from gradwire._weights import adapt
from gradwire._weights.backends import open_store
from gradwire._weights.chain import BadFileError, Link, open_route
from gradwire._weights.encoder import Encoded, encode_version
from gradwire._weights.index import Index
from gradwire.dtypes import parse_dtype
from gradwire.errors import ArgumentError, CorruptError, FileError, TruncatedError

_ATTEMPTS = 4
_MOST = 2**63 - 1


@dataclass(frozen=True)
class PublishReport:
    """The size of a published version."""

    version: int
    bytes: int  #: of the files written: the delta, and the anchor where there is one
    dense_bytes: int  #: of the tensors
    changed: int  #: elements whose bits differ from the version before; all of new tensors
    elements: int
    kind: str  #: "anchor" where a new subscriber can start, else "delta"


def _versions_to_keep(keep: int) -> int:
    if keep is True:  # As a number it would be 1, and delete the history.
        warnings.warn("keep=True is not a number of versions, so all are kept", stacklevel=3)
        return _MOST
    return _whole_number("keep", keep, 1, _MOST)


class WeightPublisher:
    """Publish versions of weights, for ``WeightSubscriber`` to follow.

    store: a folder, an fsspec URL or file system, a ``ProcessGroupStore``, or another ``Store``.
    anchor_every: versions from one anchor, a self-contained copy, to the next. An anchor's version
    has a delta too. method: "delta_dnn(error=1e-4)" publishes smaller, error-bounded deltas; errors
    do not accumulate. level, threads: as for ``compress``. keep: how many versions to retain, plus
    those that they depend on; None retains all. While their anchor is damaged, the publisher warns
    and removes nothing.
    exact: as for ``compress_batch``.
    dtype: cast float16, bfloat16, float32 and float64 tensors to this one of the four. A value
    that would overflow, or a scale or optimizer state that would underflow, is an ArgumentError.
    ``exact={PATTERN: False}`` allows the underflow, and ``{PATTERN: True}`` keeps a tensor's dtype.
    unwrap: remove the name prefixes of DDP, ``torch.compile``, FSDP and activation checkpointing.
    rewind: let a version replace all versions from its number on, as after resuming a checkpoint.

    A new publisher continues where a killed one stopped. Once another publisher has written to the
    store, this one raises ArgumentError. Not thread-safe. Peak host memory: a compressed copy of
    the tensors, the delta, and three times the largest tensor; stores other than folders get a copy
    of each file.

    >>> import gradwire, numpy as np, tempfile
    >>> store = tempfile.mkdtemp()
    >>> publisher = gradwire.WeightPublisher(store)
    >>> weights = {"w": np.random.default_rng(1).normal(size=10000).astype(np.float32)}
    >>> publisher.publish(1, weights).kind
    'anchor'
    >>> weights["w"][::100] += 1
    >>> report = publisher.publish(2, weights)
    >>> report.kind, report.changed, report.bytes < 1000
    ('delta', 100, True)
    """

    def __init__(
        self,
        store: Any,
        *,
        method: str = "lossless",
        anchor_every: int = 20,
        level: int = 2,
        threads: int = 1,
        keep: int | None = None,
        dtype: Any = None,
        unwrap: bool = False,
        rewind: bool = False,
        exact: Exact = None,
    ) -> None:
        self._store = open_store(store)
        self._index = Index(self._store)
        self._anchor_every = _whole_number("anchor_every", anchor_every, 1, _MOST)
        self._method, self._level, self._threads = method, level, thread_count(threads)
        self._exact = exact
        _core.ArchiveWriter(self._coding().options)  # validates the level and the method
        keep = self._store.keep if keep is None else keep
        self._keep = None if keep is None else _versions_to_keep(keep)
        self._dtype = None if dtype is None else parse_dtype(dtype)
        if self._dtype not in (None, *adapt.FLOATS):
            raise ArgumentError(f"dtype must be one of {', '.join(adapt.FLOATS)}, got {dtype}")
        self._unwrap, self._rewind = bool(unwrap), bool(rewind)
        self._version: int | None = None
        self._last: Link | None = None  # the last version, compressed; reading it uses it up
        # Number and state hash of that version, then of later commits whose outcome is unknown.
        self._written: list[tuple[int, str]] = []

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_last": None}  # a copy reads it from the store

    @property
    def version(self) -> int | None:
        """The last version that this publisher published; None before, and after an error."""
        return self._version

    def publish(self, version: int, state_dict: Any) -> PublishReport:
        """Publish a version.

        version: a number such as the step, above the store's newest unless ``rewind`` is set.
        state_dict: what ``compress_batch`` takes, on any device; not modified. Names, shapes and
        dtypes may differ from those of the previous version, but there must be some weights.
        Readers see the version whole or not at all: after an error it may be there only if the
        store wrote the manifest and then failed. Raises ArgumentError, naming the tensor, FileError
        where the store refuses, CorruptError for a damaged manifest.
        """
        try:
            version = _whole_number("version", version, 0, _MOST)
            state = self._tensors(state_dict)
            with self._index.writing():
                report = self._publish(version, state)
        except BaseException as error:
            self._version = None
            self._store.abort(f"{type(error).__name__}: {error}")
            raise
        self._store.commit()
        if error_left := self._index.remove_error():
            warnings.warn(f"old versions could not be removed: {error_left}", stacklevel=2)
        self._warn_of_damage()
        return report

    def prune(self, keep: int) -> int:
        """Remove all but the last versions, and what killed writers left; return how many files.

        keep: how many versions to retain, at least 1, plus those that they depend on. If their
        anchor is damaged, it warns and keeps the older versions that readers need instead.
        """
        count = self._index.prune(_versions_to_keep(keep))
        self._warn_of_damage()
        return count

    def _warn_of_damage(self) -> None:
        if warning := self._index.warning():
            warnings.warn(warning, stacklevel=3)

    def _coding(self) -> Coding:
        options = self._method, self._level, "auto", "hybrid", self._threads, True
        return method_options(*options, has_reference=True, exact=self._exact)

    def _tensors(self, state_dict: Any) -> dict[str, Any]:
        """The tensors under their published names."""
        given = state_of(state_dict)
        tensors = dict((adapt.unwrapped(given) if self._unwrap else given).items())
        if is_nested(tensors) or (given is not state_dict and has_numbers(tensors)):
            flat = flatten(tensors)
            # Without any tensor, the values are converted as they are, or the error names one.
            if len(flat) > 1 or any(isinstance(x, Mapping) for x in tensors.values()):
                tensors = flat
        for name in tensors:
            with errors_name(None, name):
                check_name(name)
        if tensors.keys() <= {STRUCTURE}:
            raise ArgumentError(
                "the state has no weights, so subscribers would keep their old ones; if it was "
                "gathered from shards, publish only from the rank that received it"
            )
        return tensors

    def _read(self, sparing: Sparing, needing_range: set[str], name: str, tensor: Any) -> RawTensor:
        """Copy to the host, so that the delta, the hashes and the next reference agree."""
        given = raw = raw_tensor(tensor)
        if self._dtype and raw.dtype in adapt.FLOATS and not sparing.is_listed_as_exact(name):
            raw = adapt.cast(raw, self._dtype, needs_range=name in needing_range)
        return raw._replace(data=raw.data.copy()) if raw is given else raw

    def _publish(self, version: int, state: dict[str, Any]) -> PublishReport:
        self._index.refresh()
        newest = self._newest()
        if self._written and newest not in self._written:
            raise ArgumentError(
                f"this publisher wrote version {self._written[0][0]} last, another one "
                f"{newest and newest[0]}; create a new WeightPublisher to take the store over"
            )
        for attempt in range(_ATTEMPTS):  # a concurrent prune fails a commit, too
            plan = self._index.plan(version, self._anchor_every, self._rewind)
            report = self._write(plan, state, _core.unique_tag() if attempt else plan.tag)
            if report is not None:
                return report
            if self._newest() != newest:
                break
        raise ArgumentError(
            f"version {version} was not published: another writer changed the store meanwhile; "
            "publish from one process only"
        )

    def _newest(self) -> tuple[int, str] | None:
        file = self._index.newest()
        return None if file is None else (file.version, file.state)

    def _base(self, version: int | None) -> list[Link]:
        """The files that restore a version; none if it is lost, which leads to an anchor."""
        last, self._last = self._last, None
        if version is None:
            return []
        if last and self._written[:1] == [(version, self._index.find(version).state)]:
            return [last]
        try:
            return open_route(self._index, version, None, {}, self._threads)
        except (CorruptError, TruncatedError, FileError):
            return []

    def _encode(self, plan: _core.StorePlan, state: dict[str, Any]) -> Encoded:
        coding = self._coding()
        ranged = coding.sparing.names_needing_range(outlines(state)) if self._dtype else set()
        read = partial(self._read, coding.sparing, ranged)
        encode = partial(encode_version, state, read, plan, coding, self._threads)
        with contextlib.suppress(BadFileError):  # a base that does not decode is lost, too
            return encode(self._base(plan.base))
        return encode([])

    def _write(
        self, plan: _core.StorePlan, state: dict[str, Any], tag: str
    ) -> PublishReport | None:
        """Encode, upload and commit a version; None if the commit lost against another writer."""
        encoded = self._encode(plan, state)
        size, state_hash = encoded.whole.file.dense_bytes, encoded.whole.file.state
        files = []
        for base, pages in encoded.frames.items():
            file_hash = _core.hash_text(np.frombuffer(pages, np.uint8))
            file = _core.VersionFile(
                plan.version, base, len(pages), file_hash, size, state_hash, tag
            )
            self._index.upload(file, pages)
            files.append(file)
        if self._written:
            self._written.append((plan.version, state_hash))
        if not self._index.commit(files, self._keep):
            return None
        self._version, self._written = plan.version, [(plan.version, state_hash)]
        self._last = encoded.whole
        return PublishReport(
            version=plan.version,
            bytes=sum(file.bytes for file in files),
            dense_bytes=size,
            changed=encoded.changed,
            elements=encoded.elements,
            kind="anchor" if None in encoded.frames else "delta",
        )
