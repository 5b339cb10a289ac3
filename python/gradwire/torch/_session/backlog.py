"""The transfers that are queued on a device, until the host has seen that their messages fitted.

One whose messages did not fit is repeated, which all ranks must start in one order with their other
collectives. They check at the same points of the program, with one exception: a rank may read a
gradient that FSDP2 has deferred, or wait for an asynchronous ``unshard``, alone. It then depends on
its peers. They therefore check their deferred transfers before they block on anything that has
begun later, and from another thread if they are busy elsewhere.
"""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections.abc import Callable, Iterator
from typing import Protocol

from gradwire.torch._session.transfer import Pending, Transfer


class Checker(Protocol):
    def settle(self, transfers: list[Transfer], *, is_alone: bool) -> None:
        """End these transfers. Raises GradwireError."""


class Backlog:
    """The sessions of one model share it."""

    def __init__(self) -> None:
        self._open: dict[Transfer, Checker] = {}
        self._lock = threading.RLock()  # Any thread may read a gradient.

    def add(self, transfer: Transfer, checker: Checker) -> None:
        with self._lock:
            self._open[transfer] = checker

    def settle(self, work: Pending, *, is_alone: bool = False) -> None:
        """Call this before waiting for any work."""
        self._settle(lambda t, _: t is work or (t.is_deferred and t.began < work.began), is_alone)

    def settle_deferred(self, *, is_alone: bool = False) -> None:
        self._settle(lambda transfer, _: transfer.is_deferred, is_alone)

    def settle_all_of(self, checker: Checker) -> None:
        self._settle(lambda transfer, its: its is checker or transfer.is_deferred)

    @contextlib.contextmanager
    def if_idle(self) -> Iterator[bool]:
        """Yield whether no other thread is checking transfers, and keep it so."""
        with contextlib.ExitStack() as held:
            if is_idle := self._lock.acquire(blocking=False):
                held.callback(self._lock.release)
            yield is_idle

    def drop_all_of(self, checker: Checker) -> None:
        self._open = {t: its for t, its in list(self._open.items()) if its is not checker}

    def _settle(self, is_due: Callable[[Transfer, Checker], bool], is_alone: bool = False) -> None:
        if not self._open:
            return
        with self._lock:
            due = [pair for pair in self._open.items() if is_due(*pair)]
            # Deferred transfers go one by one, since a peer may wait for only the first of them.
            for _, run in itertools.groupby(due, lambda p: p[0] if p[0].is_deferred else p[1]):
                transfers, checkers = zip(*run, strict=True)
                if transfers[0] in self._open:  # Another one's repeat may have settled it.
                    checkers[0].settle(list(transfers), is_alone=is_alone)
                for transfer in transfers:
                    self._open.pop(transfer, None)
