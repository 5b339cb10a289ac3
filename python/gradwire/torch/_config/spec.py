"""Spec strings, such as "lossless(level=3)" or "dgc(keep=0.001)", as src/training parses them."""

from __future__ import annotations

from collections.abc import Callable

from gradwire import _core
from gradwire.errors import ArgumentError

Spec = _core.TrainingSpec


def describe_spec(text: object) -> _core.SpecInfo:
    """What any spec declares. Raises ArgumentError, with near names for unknown words."""
    return _read(_core.describe_spec, text)


def parse_spec(text: object) -> Spec:
    """Parse a spec that can all-reduce. Raises ArgumentError for any other."""
    spec = _read(Spec.parse, text)
    if spec.has_rules:
        raise ArgumentError(f"spec {text!r} has several lines; pass its rules as rules=[Rule(...)]")
    return spec


def _read[T](parse: Callable[[str], T], text: object) -> T:
    if not isinstance(text, str):
        raise ArgumentError(f"spec must be a string, got {text!r}")
    try:
        return parse(text)
    except ArgumentError as error:
        raise ArgumentError(f"spec {text!r}: {error}") from None
