"""The server's side: which weights each node holds, and the checks on its replies."""

from __future__ import annotations

import math
import secrets
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any

from flwr.app import ConfigRecord, Error, Message, MessageType, RecordDict
from flwr.common.constant import ErrorCode

from gradwire._environment import is_disabled
from gradwire.errors import ArgumentError, LimitError, UnsupportedError
from gradwire.integrations.flower._privacy import check_training_message
from gradwire.integrations.flower._records import (
    KEY,
    RESEND,
    STYPE,
    UNSENT,
    Record,
    exact,
    pack,
    reference_record,
    snapshot,
    unpack,
)

_HINT = "if that is intended, pass max_reply_elements to GradwireStrategy"
_UNFIT = "gradwire rejected the reply as unfit"
#: In the errors that a node will repeat in every round. Damage and divergence may pass.
_LASTING = (_UNFIT, RESEND, STYPE)


@dataclass
class Traffic:
    """Totals over all clients. Sizes are those of the ArrayRecords, without Flower's framing."""

    download_bytes: int = 0
    download_original_bytes: int = 0  #: what plain Flower would have sent to the clients
    upload_bytes: int = 0  #: of accepted replies
    upload_original_bytes: int = 0
    resent: int = 0  #: messages repeated in full, because the client could not decode them
    rejected: int = 0  #: replies that were damaged or too large


@dataclass
class _Request:
    metadata: Any  #: the grid writes the message id into it
    content: dict[str, Any]  #: uncompressed, with the settings for the client
    records: dict[str, Any]  #: snapshots of its ArrayRecords


class Server:
    """Each ``encode`` of a batch of messages is followed by one ``decode`` of their replies."""

    def __init__(self, spec: str, max_reply_elements: int | None) -> None:
        self.traffic = Traffic()
        self._spec, self._max_reply_elements = spec, max_reply_elements
        self._session, self._step = secrets.token_hex(8), 0
        self._pending: list[_Request] = []
        self._held: dict[int, _Request] = {}  # the last one that each node has answered
        self._served: dict[str, set[int]] = {}  # by message type, the nodes whose replies arrive

    def encode(self, messages: Iterable[Any]) -> list[Any]:
        originals, self._pending = list(messages), []
        if is_disabled():
            return originals
        # By object identity: most nodes get the same record and hold the same reference.
        snapshots: dict[int, Any] = {}
        packed: dict[tuple[int, int], Any] = {}
        encoded = []
        for message in originals:
            if message.content.array_records:
                request = self._request(message, snapshots)
                self._pending.append(request)
                held = self._held.get(message.metadata.dst_node_id)
                content = self._content(request, held.records if held else {}, packed)
                message = Message(content=content, metadata=message.metadata)
            encoded.append(message)
        self._step += any(_is_training(request.metadata) for request in self._pending)
        # Forgetting the nodes that were not sampled leaves one model per message type in memory.
        types = {request.metadata.message_type for request in self._pending}
        self._held = {n: r for n, r in self._held.items() if r.metadata.message_type not in types}
        for request in self._pending:
            self._held.pop(request.metadata.dst_node_id, None)
        return encoded

    def decode(
        self, replies: Iterable[Any], send: Callable[[list[Any]], Iterable[Any]]
    ) -> list[Any]:
        """Return the plain replies in their order. ``send`` repeats messages, at most once.

        Raises UnsupportedError if gradwire has left the run without a working client.
        """
        received = list(replies)
        requests = {request.metadata.message_id: request for request in self._pending}
        pairs = [(reply, requests.get(reply.metadata.reply_to_message_id)) for reply in received]
        self._pending = []
        packed: dict[tuple[int, int], Any] = {}
        repeats = {
            index: self._repeat(request, packed)
            for index, (reply, request) in enumerate(pairs)
            if request and reply.has_error() and (reply.error.reason or "").startswith(RESEND)
        }
        if repeats:
            answers = {r.metadata.reply_to_message_id: r for r in send(list(repeats.values()))}
            for index, repeat in repeats.items():
                reply, request = pairs[index]
                pairs[index] = answers.get(repeat.metadata.message_id, reply), request
        pairs = [(self._accept(r, request) if request else r, request) for r, request in pairs]
        self._check_served([(reply, request.metadata) for reply, request in pairs if request])
        return [reply for reply, _ in pairs]

    def _check_served(self, outcomes: list[tuple[Any, Any]]) -> None:
        """Strategies skip error replies, so the run would end normally with untrained weights."""
        refusals = {}
        for reply, sent in outcomes:
            served = self._served.setdefault(sent.message_type, set())
            reason = (reply.error.reason or "") if reply.has_error() else None
            if reason is None:
                served.add(sent.dst_node_id)
            elif any(text in reason for text in _LASTING):
                served.discard(sent.dst_node_id)
                refusals[sent.message_type] = reason
            elif UNSENT in reason:
                refusals[sent.message_type] = reason
        for kind, reason in refusals.items():
            if not self._served[kind]:
                raise UnsupportedError(f"no client's {kind!r} reply can be used: {reason}")

    def _request(self, message: Any, snapshots: dict[int, Any]) -> _Request:
        if KEY in message.content:
            raise ArgumentError(f"the record key {KEY!r} is reserved; wrap a strategy only once")
        settings = ConfigRecord({"spec": self._spec, "session": self._session})
        if _is_training(message.metadata):
            check_training_message(message.content, self._spec)
            settings["step"] = self._step
        records = {}
        for key, record in message.content.array_records.items():
            if id(record) not in snapshots:
                snapshots[id(record)] = snapshot(record)
            records[key] = snapshots[id(record)]
            self.traffic.download_original_bytes += record.count_bytes()
        return _Request(message.metadata, {**message.content, KEY: settings}, records)

    def _content(
        self, request: _Request, held: dict[str, Any], packed: dict[tuple[int, int], Any]
    ) -> Any:
        content = dict(request.content)
        for key, record in request.records.items():
            pair = id(record), id(held.get(key))
            if pair not in packed:
                packed[pair] = pack(record, held.get(key, {}), exact(self._spec))
            content[key] = packed[pair]
            self.traffic.download_bytes += packed[pair].count_bytes()
        return RecordDict(content)

    def _repeat(self, request: _Request, packed: dict[tuple[int, int], Any]) -> Any:
        self.traffic.resent += 1
        first, content = request.metadata, self._content(request, {}, packed)
        return Message(
            content, first.dst_node_id, first.message_type, ttl=first.ttl, group_id=first.group_id
        )

    def _accept(self, reply: Any, request: _Request) -> Any:
        if reply.has_error():
            return reply
        try:
            records = self._unpack(reply.content.array_records, request)
        except Exception as error:  # nothing that one client sends may end the round
            self.traffic.rejected += 1
            is_unfit = isinstance(error, (ArgumentError, LimitError, UnsupportedError))
            verdict = _UNFIT if is_unfit else "gradwire rejected the reply"
            reason = f"{verdict}: {type(error).__name__}: {error}"
            return Message(error=Error(ErrorCode.UNKNOWN, reason), metadata=reply.metadata)
        for key, record in records.items():
            self.traffic.upload_bytes += reply.content[key].count_bytes()
            self.traffic.upload_original_bytes += record.count_bytes()
        self._held[request.metadata.dst_node_id] = request
        return Message(content=RecordDict({**reply.content, **records}), metadata=reply.metadata)

    def _unpack(self, packed: Record, request: _Request) -> dict[str, Any]:
        sent = request.records
        keeps_shapes = self._max_reply_elements is None and _is_training(request.metadata)
        model = sum(math.prod(array.shape) for record in sent.values() for array in record.values())
        limit, total = self._max_reply_elements or model, 0

        def check(reference: Record, name: str, shape: tuple[int, ...]) -> None:
            nonlocal total
            total += abs(math.prod(shape))  # Flower does not validate the shape of a plain array
            if total > limit:
                raise LimitError(f"the reply has more than {limit} elements; {_HINT}")
            expected = reference[name].shape if name in reference else shape
            if keeps_shapes and shape != expected:
                raise ArgumentError(f"shape {shape} differs from the model's {expected}; {_HINT}")

        records = {}
        for key, record in packed.items():
            reference = reference_record(sent, key)
            records[key] = unpack(record, reference, partial(check, reference))
        return records


def _is_training(metadata: Any) -> bool:
    return bool(metadata.message_type.partition(".")[0] == MessageType.TRAIN)
