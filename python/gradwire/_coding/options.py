"""Keyword arguments as options of the C++ library, with errors that name the argument."""

from __future__ import annotations

import operator
import warnings
from collections.abc import Callable
from typing import Any, NamedTuple

from gradwire import _core
from gradwire._coding.spared import Exact, Sparing
from gradwire.errors import ArgumentError

_MAX_INT = 2**31 - 1
_MAX_THREADS = 1024
_MAX_SIZE = 2**63 - 1


class Coding(NamedTuple):
    """How tensors are coded."""

    options: _core.CompressOptions  #: of those that go exactly
    lossy: str | None  #: the method, if it is a lossy one that takes no reference
    error: float  #: most that an element may be off that has a reference; 0: nothing is
    sparing: Sparing  #: which tensors of a batch stay lossless all the same
    is_model: bool = False  #: whether NaN and infinity are expected, unlike in gradients


def compress_options(
    method: str, level: int, coder: str, tables: str, threads: int, checksum: bool
) -> _core.CompressOptions:
    return _core.compress_options(
        _word("method", method),
        _whole_number("level", level, 0, _MAX_INT),
        _word("coder", coder),
        _word("tables", tables),
        thread_count(threads),
        bool(checksum),
    )


def method_options(
    method: str,
    level: int,
    coder: str,
    tables: str,
    threads: int,
    checksum: bool,
    *,
    has_reference: bool,
    exact: Exact = None,
) -> Coding:
    """Raises ArgumentError, too, for a method that needs a reference, or takes none."""
    is_lossy = _core.is_lossy_method(_word("method", method))
    lossless = "lossless" if is_lossy else method
    options = compress_options(lossless, level, coder, tables, threads, checksum)
    sparing = Sparing(exact, method)
    if not is_lossy:
        return Coding(options, None, 0, sparing)
    if has_reference:
        return Coding(options, None, _core.delta_error(method), sparing)
    return Coding(options, lossy_spec(method), 0, sparing)


def lossy_spec(method: str) -> str:
    """Check it. The canonical form would not do, because it leaves out the defaults of training."""
    _core.canonical_method(_word("method", method))
    return method


def thread_count(threads: int) -> int:
    return _whole_number("threads", threads, 1, _MAX_THREADS)


def output_budget(max_output: int | None) -> int:
    """0 stands for the library's default."""
    return 0 if max_output is None else _whole_number("max_output", max_output, 1, _MAX_SIZE)


def warn_if_over_limit(original_bytes: int, frame_bytes: int, stacklevel: int = 3) -> None:
    """Tell the writer of a frame that a reader's default limit would reject."""
    if original_bytes > _core.default_max_output(frame_bytes):
        warnings.warn(
            f"{frame_bytes} compressed bytes expand beyond the default limit; "
            f"decompress them with max_output={original_bytes}",
            stacklevel=stacklevel,
        )


def optional_function[F: Callable[..., Any]](name: str, value: F | None) -> F | None:
    if value is not None and not callable(value):
        raise ArgumentError(f"{name} must be a function or None, got {type(value).__name__}")
    return value


def _whole_number(name: str, value: Any, least: int, most: int) -> int:
    try:
        number = operator.index(value)
    except TypeError:
        raise ArgumentError(f"{name} must be a whole number, got {value!r}") from None
    if not least <= number <= most:
        raise ArgumentError(f"{name} must be {least} to {most}, got {number}")
    return number


def _word(name: str, value: Any) -> str:
    if not isinstance(value, str):
        raise ArgumentError(f"{name} must be a string, got {value!r}")
    return value
