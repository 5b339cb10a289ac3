"""What takes the place of a ``Supervisor`` in a session without connections of its own."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from gradwire.errors import TransportError
from gradwire.torch._comm.peers import CollectiveError
from gradwire.torch._session.context import Context
from gradwire.torch._session.supervisor import Result
from gradwire.torch._session.transfer import Pending

_CLOSED = "the exchange has been closed"


class Unsupervised:
    """Errors and time-outs are those of the user's backend."""

    error = None

    def __init__(self, context: Context) -> None:
        self.maximum = context.group.maximum
        self._context, self._is_closed = context, False

    @contextlib.contextmanager
    def opening(self, work: Pending) -> Iterator[bool]:
        """Yield whether the work may begin. A failure of the user's group becomes its error."""
        if self._context.options.is_disabled:  # It refuses nothing and catches nothing.
            yield True
        elif self._is_closed:
            self._fail(work, _CLOSED)
            yield False
        else:
            try:
                yield True
            except CollectiveError as error:
                self._fail(work, str(error))

    def _fail(self, work: Pending, reason: str) -> None:
        work.end(TransportError(f"{work.where}: {reason}; {self._context.error_hint}"))

    def wait(self, work: Pending) -> None:
        work.ended.wait()
        if work.error is not None:
            raise work.error

    def settle(self) -> None:
        if self._is_closed:
            raise TransportError(_CLOSED)

    def guarded(self, function: Callable[[], Result]) -> Result:
        return function()

    def abort(self, error: BaseException) -> None:
        """The user's group is not gradwire's to end."""

    def close(self) -> None:
        self._is_closed = True
