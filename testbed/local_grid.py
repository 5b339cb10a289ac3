"""A Flower grid that calls its clients in this process, through Flower's own serialization."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from flwr.app import Context, Error, Message, RecordDict
from flwr.common.constant import SUPERLINK_NODE_ID, ErrorCode
from flwr.supercore.inflatable.inflatable_object import get_all_nested_objects
from flwr.supercore.inflatable.inflatable_utils import inflate_object_from_contents
from flwr.supercore.task_identity import TaskIdentity


class LocalGrid:
    """Replies come in the order of the partitions, which makes sums reproducible."""

    def __init__(self, app: Any, clients: int) -> None:
        TaskIdentity.task_id = TaskIdentity.run_id = 1
        TaskIdentity.node_id = SUPERLINK_NODE_ID
        self.app = app
        self.contexts = {
            node: Context(1, node, {"partition-id": partition}, RecordDict(), {})
            for partition, node in enumerate(range(100, 100 + clients))
        }
        self.downloads: list[int] = []  #: the serialized size of each message
        self.uploads: list[int] = []
        self.replies: list[Any] = []  #: that have not been pulled

    def get_node_ids(self) -> list[int]:
        return list(self.contexts)

    def send_and_receive(self, messages: Iterable[Any], *, timeout: float | None = None) -> Any:
        return self.pull_messages(self.push_messages(messages))

    def push_messages(self, messages: Iterable[Any]) -> list[str]:
        messages = list(messages)
        for message in sorted(messages, key=lambda message: message.metadata.dst_node_id):
            received = _transmit(message, self.downloads)
            try:
                reply = self.app(received, self.contexts[message.metadata.dst_node_id])
            except Exception as error:
                failure = Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, repr(error))
                reply = Message(failure, reply_to=received)
            self.replies.append(_transmit(reply, self.uploads))
        return [message.metadata.message_id for message in messages]

    def pull_messages(self, reply_to_message_ids: Iterable[str] | None = None) -> list[Any]:
        ids = None if reply_to_message_ids is None else set(reply_to_message_ids)
        pulled: list[Any] = []
        waiting, self.replies = self.replies, []
        for reply in waiting:
            is_wanted = ids is None or reply.metadata.reply_to_message_id in ids
            (pulled if is_wanted else self.replies).append(reply)
        return pulled


def _transmit(message: Any, sizes: list[int]) -> Any:
    contents = {key: part.deflate() for key, part in get_all_nested_objects(message).items()}
    sizes.append(sum(map(len, contents.values())))
    identity = message.object_id
    received = inflate_object_from_contents(identity, contents)
    for copy in (message, received):
        vars(copy.metadata)["_message_id"] = identity
    return received
