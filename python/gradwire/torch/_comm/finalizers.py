"""Finalizers that wait for the end of gradwire's threads, and so for all exit handlers.

Those of ``weakref.finalize`` run in an exit handler, and would close what older handlers still
need. That handler also fails if another thread triggers one of them meanwhile.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable

_pending: dict[Callable[[], None], tuple[weakref.ref[object], Callable[[], object]]] = {}


def register(owner: object, function: Callable[[], object]) -> Callable[[], None]:
    """Call a function once: when the owner is freed, at exit, or when the result is called."""
    take = _pending.pop  # The module's variables may be gone before the owner.

    def run(_: object = None) -> None:
        if (entry := take(run, None)) is not None:
            entry[1]()

    _pending[run] = weakref.ref(owner, run), function
    return run


def run_all() -> None:
    """Run the pending finalizers, newest first. An exception does not skip the others."""
    with contextlib.ExitStack() as calls:
        for run in _pending.copy():
            calls.callback(run)
