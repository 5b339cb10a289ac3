"""A one-time event that is safe to use on the thread that runs signal handlers.

``threading.Event`` is not. If a handler raises inside one of its methods, as Ctrl-C does, its lock
can stay taken, and the next ``set`` blocks for ever. Its ``wait`` also sleeps through a signal that
arrives just before it blocks.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time

_SIGNAL_CHECK_S = 0.25


class Latch:
    def __init__(self) -> None:
        self._is_set = False
        self._gate = threading.Lock()
        self._gate.acquire()

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        """Wake all waiting threads. This never blocks."""
        self._is_set = True
        with contextlib.suppress(RuntimeError):  # The gate is open already.
            self._gate.release()

    def wait(self, seconds: float = math.inf) -> bool:
        """Return whether the latch has been set within that time."""
        deadline = time.monotonic() + seconds
        while not self._is_set and (left := deadline - time.monotonic()) > 0:
            if self._gate.acquire(timeout=min(left, _SIGNAL_CHECK_S)):
                self.set()  # This lets the next thread through.
        return self._is_set
