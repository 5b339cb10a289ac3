"""The server's side: which weights each node holds, and the checks on its replies."""

from __future__ import annotations

import copy
import math
import secrets
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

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
    is_packed,
    pack,
    reference_record,
    snapshot,
    unpack,
)
from gradwire.integrations.flower._requests import Request, Requests

_HINT = "if that is intended, pass max_reply_elements to GradwireStrategy"
_UNFIT = "gradwire rejected the reply as unfit"
_LATE = "gradwire no longer has the weights to which this late reply refers"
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


class Server:
    """keeps_late: a reply that was asked for in vain may be asked for again in a later round."""

    def __init__(self, spec: str, max_reply_elements: int | None, keeps_late: bool = False) -> None:
        self.traffic, self.requests = Traffic(), Requests()
        self._spec, self._max_reply_elements = spec, max_reply_elements
        self._keeps_late = keeps_late
        self._session, self._step = secrets.token_hex(8), 0
        self._round: dict[str, set[int]] = {}  # by message type, who was sent one since `decode`
        self._latest: WeakValueDictionary[int, Request] = WeakValueDictionary()  # sent to each node
        self._held: dict[int, Request] = {}  # those of them that are answered
        self._served: dict[str, set[int]] = {}  # by message type, the nodes whose replies arrive
        self._refused: dict[str, dict[int, str]] = {}  # and why those of other nodes do not

    def encode(self, messages: Iterable[Any]) -> list[Any]:
        originals = list(messages)
        if is_disabled():
            return originals
        self.requests.forget(awaited=not self._keeps_late)
        self.check_served(self.requests)
        # By object identity: most nodes get the same record and hold the same reference.
        snapshots: dict[int, Any] = {}
        packed: dict[tuple[int, int], Any] = {}
        encoded, references = [], self._held.copy()  # which keeps those identities unique
        for message in originals:
            if message.content.array_records:
                request, node = self._request(message, snapshots), message.metadata.dst_node_id
                held = references[node].records if self._held.pop(node, None) else {}
                content = self._content(request, held, packed)
                message = Message(content=content, metadata=message.metadata)
                self.requests.add(request)
                self._latest[node] = request
            encoded.append(message)
        return encoded

    def decode(
        self,
        replies: Iterable[Any],
        send: Callable[[list[Any]], Iterable[Any]],
        *,
        is_polling: bool = False,
    ) -> list[Any]:
        """Return the plain replies in their order. ``send`` repeats messages, each at most once.

        is_polling: what ``send`` does not return will reach a later call.
        Raises UnsupportedError if gradwire has left the run without a working client.
        """
        received = list(replies)
        self._end_round()
        requests = self.requests.by_sent_id()
        pairs = [(reply, requests.get(reply.metadata.reply_to_message_id)) for reply in received]
        packed: dict[tuple[int, int], Any] = {}
        repeats = {
            index: self._repeat(request, packed)
            for index, (reply, request) in enumerate(pairs)
            if request and request.repeat is None and _asks_for_repeat(reply)
        }
        answers = send(list(repeats.values())) if repeats else []
        by_id = {answer.metadata.reply_to_message_id: answer for answer in answers}
        decoded = []
        for index, (reply, request) in enumerate(pairs):
            if index in repeats:
                reply = by_id.get(repeats[index].metadata.message_id, None if is_polling else reply)
            if reply is not None:
                decoded.append(self._close(request, reply) if request else _unexpected(reply))
        self.check_served(self.requests if is_polling else ())
        return decoded

    def check_served(self, awaited: Iterable[Request] = ()) -> None:
        """Strategies skip error replies, so the run would end normally with untrained weights."""
        for kind, reasons in self._refused.items():
            nodes = (r.metadata.dst_node_id for r in awaited if r.metadata.message_type == kind)
            if not self._served[kind] and all(node in reasons for node in nodes):
                *_, reason = reasons.values()
                raise UnsupportedError(f"no client's {kind!r} reply can be used: {reason}")

    def _end_round(self) -> None:
        """Forgetting the nodes that were not sampled keeps one model per message type."""
        kinds, self._round = self._round, {}
        self._step += any(map(_is_training, kinds))
        self._held = {n: r for n, r in self._held.items() if r.metadata.message_type not in kinds}

    def _close(self, request: Request, reply: Any) -> Any:
        self.requests.remove(request)
        metadata = copy.copy(reply.metadata)
        vars(metadata)["_reply_to_message_id"] = request.id  # the strategy knows of no repeat
        kind, node = request.metadata.message_type, request.metadata.dst_node_id
        served = self._served.setdefault(kind, set())
        outcome = reply.error if reply.has_error() else self._accept(reply.content, request)
        if not isinstance(outcome, Error):
            served.add(node)
            if self._latest.get(node) is request:
                self._held[node] = request
            return Message(content=outcome, metadata=metadata)
        reason = outcome.reason or ""
        if is_lasting := any(text in reason for text in _LASTING):
            served.discard(node)
        if is_lasting or UNSENT in reason:
            self._refused.setdefault(kind, {})[node] = reason
        return Message(error=outcome, metadata=metadata)

    def _request(self, message: Any, snapshots: dict[int, Any]) -> Request:
        if KEY in message.content:
            raise ArgumentError(f"the record key {KEY!r} is reserved; wrap a strategy only once")
        kind, node = message.metadata.message_type, message.metadata.dst_node_id
        nodes = self._round.setdefault(kind, set())
        settings = ConfigRecord({"spec": self._spec, "session": self._session})
        if _is_training(kind):
            check_training_message(message.content, self._spec)
            if node in nodes:  # two updates must not share their random numbers
                self._step += 1
                nodes.clear()
            settings["step"] = self._step
        nodes.add(node)
        records = {}
        for key, record in message.content.array_records.items():
            if id(record) not in snapshots:
                snapshots[id(record)] = snapshot(record)
            records[key] = snapshots[id(record)]
            self.traffic.download_original_bytes += record.count_bytes()
        return Request(message.metadata, {**message.content, KEY: settings}, records)

    def _content(
        self, request: Request, held: dict[str, Any], packed: dict[tuple[int, int], Any]
    ) -> Any:
        content = dict(request.content)
        for key, record in request.records.items():
            pair = id(record), id(held.get(key))
            if pair not in packed:
                packed[pair] = pack(record, held.get(key, {}), exact(self._spec))
            content[key] = packed[pair]
            self.traffic.download_bytes += packed[pair].count_bytes()
        return RecordDict(content)

    def _repeat(self, request: Request, packed: dict[tuple[int, int], Any]) -> Any:
        self.traffic.resent += 1
        first, content = request.metadata, self._content(request, {}, packed)
        options = {"ttl": first.ttl, "group_id": first.group_id}
        message = Message(content, first.dst_node_id, first.message_type, **options)
        request.repeat, self._latest[first.dst_node_id] = message.metadata, request
        return message

    def _accept(self, content: Any, request: Request) -> Any:
        """Return the plain content, or an Error."""
        try:
            records = self._unpack(content.array_records, request)
        except Exception as error:  # nothing that one client sends may end the round
            self.traffic.rejected += 1
            is_unfit = isinstance(error, (ArgumentError, LimitError, UnsupportedError))
            verdict = _UNFIT if is_unfit else "gradwire rejected the reply"
            return Error(ErrorCode.UNKNOWN, f"{verdict}: {type(error).__name__}: {error}")
        for key, record in records.items():
            self.traffic.upload_bytes += content[key].count_bytes()
            self.traffic.upload_original_bytes += record.count_bytes()
        return RecordDict({**content, **records})

    def _unpack(self, packed: Record, request: Request) -> dict[str, Any]:
        sent = request.records
        is_training = _is_training(request.metadata.message_type)
        keeps_shapes = self._max_reply_elements is None and is_training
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


def _is_training(message_type: str) -> bool:
    return bool(message_type.partition(".")[0] == MessageType.TRAIN)


def _asks_for_repeat(reply: Any) -> bool:
    return bool(reply.has_error() and (reply.error.reason or "").startswith(RESEND))


def _unexpected(reply: Any) -> Any:
    """A reply to a message without arrays is plain. Frames must not reach the strategy."""
    if reply.has_content() and any(map(is_packed, reply.content.array_records.values())):
        return Message(error=Error(ErrorCode.UNKNOWN, _LATE), metadata=reply.metadata)
    return reply
