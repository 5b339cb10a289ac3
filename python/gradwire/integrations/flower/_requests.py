"""The messages that await a reply, whose weights the server needs in order to decode it."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any


@dataclass(eq=False)
class Request:
    metadata: Any  #: the grid writes the message id into it
    content: dict[str, Any]  #: uncompressed, with the settings for the client
    records: dict[str, Any]  #: snapshots of its ArrayRecords
    id: str = ""  #: by which the strategy knows it
    repeat: Any = None  #: the metadata of the message that has repeated it with full frames
    was_awaited: bool = False

    @property
    def sent_id(self) -> str:
        """The id that the next reply will name."""
        return self.id if self.repeat is None else str(self.repeat.message_id)


class Requests:
    """Any number of them may be open, and their replies may come in any order."""

    def __init__(self) -> None:
        self._open: dict[Request, None] = {}

    def __iter__(self) -> Iterator[Request]:
        return iter(self._open)

    def add(self, request: Request) -> None:
        self._open[request] = None

    def remove(self, request: Request) -> None:
        self._open.pop(request, None)

    def by_sent_id(self) -> dict[str, Request]:
        self._read_ids()
        return {request.sent_id: request for request in self if request.sent_id}

    def await_ids(self, ids: Iterable[str]) -> list[str]:
        """Note that the strategy asks for these replies, and return the ids to ask the grid for."""
        self._read_ids()
        known, wanted = {request.id: request for request in self}, list(ids)
        for request in filter(None, map(known.get, wanted)):
            request.was_awaited = True
        return [known[one].sent_id if one in known else one for one in wanted]

    def forget(self, *, awaited: bool) -> None:
        """Drop those that have expired, and if ``awaited``, those that were asked for in vain."""
        self._read_ids()
        for request in list(self):
            sent = request.repeat or request.metadata
            if (awaited and request.was_awaited) or sent.created_at + sent.ttl < time.time():
                self.remove(request)

    def _read_ids(self) -> None:
        """Keep each first id: a message that is pushed again gets another in the same metadata."""
        for request in self:
            request.id = request.id or request.metadata.message_id
