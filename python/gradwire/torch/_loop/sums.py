"""Tells whoever judges edits of gradients that a change was gradwire's own."""

from __future__ import annotations

import weakref
from collections.abc import Collection
from typing import Any

#: Each has a method ``accept(parameters)``.
listeners: weakref.WeakSet[Any] = weakref.WeakSet()


def note_sums(parameters: Collection[Any]) -> None:
    """Their gradients have been summed over ranks, which commutes with a mean."""
    for listener in listeners:
        listener.accept(parameters)
