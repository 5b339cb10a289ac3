"""What takes the place of a ``Supervisor`` in a session without connections of its own."""

from __future__ import annotations

from collections.abc import Callable

from gradwire.errors import TransportError
from gradwire.torch._session.routes.plain import PlainRoute
from gradwire.torch._session.supervisor import Result
from gradwire.torch._session.transfer import Pending
from gradwire.torch._session.user_group import UserGroup


class Unsupervised:
    """Errors and time-outs are those of the user's backend."""

    error = None

    def __init__(self, group: UserGroup, route: PlainRoute) -> None:
        self.maximum = group.maximum
        self._route, self._is_closed = route, False

    def wait(self, work: Pending) -> None:
        work.ended.wait()
        if work.error is not None:
            raise work.error

    def settle(self) -> None:
        if self._is_closed:
            raise TransportError("the exchange has been closed")

    def guarded(self, function: Callable[[], Result]) -> Result:
        return function()

    def check_open(self) -> bool:
        return self._route.is_busy

    def abort(self, error: BaseException) -> None:
        """The user's group is not gradwire's to end."""

    def close(self) -> None:
        self._is_closed = True
