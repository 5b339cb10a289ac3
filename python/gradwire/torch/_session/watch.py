"""The thread that gives up on overdue transfers, even while the communication thread hangs."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable

from gradwire.torch._comm.failures import POLL_S
from gradwire.torch._comm.threads import Thread


class Watch:
    def __init__(self, check: Callable[[], bool]) -> None:
        """check: a method, called regularly after ``wake`` until it returns False."""
        self._check = weakref.WeakMethod(check)
        self._wake, self._closed = threading.Event(), threading.Event()
        self._thread = Thread("gradwire-watch", self._run, self._ask_to_end)

    def wake(self) -> None:
        self._wake.set()

    def close(self) -> None:
        self._thread.close()

    def _ask_to_end(self) -> None:
        self._closed.set()
        self._wake.set()

    def _run(self) -> None:
        while not self._closed.is_set() and self._wake.wait() and not self._closed.wait(POLL_S):
            self._wake.clear()
            check = self._check()
            if check is not None and check():
                self._wake.set()
            del check
