"""What the wrapped strategy takes for Flower's grid."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Any

from gradwire.integrations.flower._server import Server


class CompressingGrid:
    """Codes the messages in all three calls that carry any."""

    def __init__(self, grid: Any, server: Server) -> None:
        self._grid, self._server = grid, server
        self.was_called = False

    def send_and_receive(self, messages: Iterable[Any], *, timeout: float | None = None) -> Any:
        self.was_called = True
        send = partial(self._grid.send_and_receive, timeout=timeout)
        encoded = self._server.encode(messages)
        replies = send(encoded)
        self._server.requests.await_ids(message.metadata.message_id for message in encoded)
        return self._server.decode(replies, send)

    def push_messages(self, messages: Iterable[Any]) -> Any:
        self.was_called = True
        return self._grid.push_messages(self._server.encode(messages))

    def pull_messages(self, *args: Any, **kwargs: Any) -> Any:
        """Its one argument holds the ids, under a name that depends on Flower's release."""

        def sent(ids: Iterable[str] | None) -> list[str] | None:
            return None if ids is None else self._server.requests.await_ids(ids)

        named = {name: sent(ids) for name, ids in kwargs.items()}
        replies = self._grid.pull_messages(*map(sent, args), **named)
        return self._server.decode(replies, self._push_and_pull, is_polling=True)

    def _push_and_pull(self, messages: list[Any]) -> Any:
        return self._grid.pull_messages(list(filter(None, self._grid.push_messages(messages))))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._grid, name)
