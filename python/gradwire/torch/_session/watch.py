"""The thread that gives up on overdue transfers, even while the communication thread hangs."""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections.abc import Callable

from gradwire.torch._comm.failures import POLL_S
from gradwire.torch._comm.latch import Latch
from gradwire.torch._comm.threads import Thread


class Watch:
    def __init__(self, check: Callable[[], bool]) -> None:
        """check: a method, called regularly after ``wake`` until it returns False."""
        self._check = weakref.WeakMethod(check)
        # Unlike an event, a plain lock stays usable if Ctrl-C interrupts the call that releases it.
        self._asleep, self._closed = threading.Lock(), Latch()
        self._asleep.acquire()
        self._thread = Thread("gradwire-watch", self._run, self._ask_to_end)

    def wake(self) -> None:
        with contextlib.suppress(RuntimeError):  # It is awake already.
            self._asleep.release()

    def close(self) -> None:
        self._thread.close()

    def _ask_to_end(self) -> None:
        self._closed.set()
        self.wake()

    def _run(self) -> None:
        while self._asleep.acquire() and not self._closed.wait(POLL_S):
            check = self._check()
            if check is not None and check():
                self.wake()
            del check
