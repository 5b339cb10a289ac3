"""The client mod. Flower starts a process per message, so all state is in ``context.state``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from flwr.app import ConfigRecord, Error, Message, RecordDict
from flwr.common.constant import ErrorCode

from gradwire import _core
from gradwire.errors import GradwireError
from gradwire.integrations.flower._records import (
    KEY,
    RESEND,
    UNSENT,
    exact,
    pack,
    reference_record,
    snapshot,
    unpack,
)
from gradwire.integrations.flower._safety import holds_weights
from gradwire.integrations.flower._updates import UpdateEncoder

_WEIGHTS, _RESIDUALS = "gradwire.weights.", "gradwire.residuals"


def gradwire_mod(message: Any, context: Any, call_next: Callable[[Any, Any], Any]) -> Any:
    """Decompress the weights from a ``GradwireStrategy`` and compress the reply with its spec.

    Put it first, as in ``ClientApp(mods=[gradwire_mod, ...])``, so that other mods see plain
    arrays. Messages from other strategies pass through. The last weights and the error-feedback
    residuals are kept in ``context.state``, under keys that begin with "gradwire.".
    """
    if not message.has_content() or KEY not in message.content.config_records:
        return call_next(message, context)
    content = dict(message.content)
    settings = content.pop(KEY)
    try:
        received = {
            key: unpack(record, context.state.get(_WEIGHTS + key, {}))
            for key, record in message.content.array_records.items()
        }
    except GradwireError as error:
        return _failure(message, f"{RESEND}: {error}")
    for key in [key for key in context.state if key.startswith(_WEIGHTS)]:
        del context.state[key]
    for key, record in received.items():
        context.state[_WEIGHTS + key] = record
        content[key] = snapshot(record)  # the app may change or empty it
    message.content = RecordDict(content)

    reply = call_next(message, context)
    if reply.has_content():
        try:
            reply.content = _compress(reply.content, received, settings, context)
        except GradwireError as error:
            return _failure(message, f"{UNSENT}: {error}")
    return reply


def _failure(message: Any, reason: str) -> Any:
    return Message(Error(ErrorCode.MOD_FAILED_PRECONDITION, reason), reply_to=message)


def _compress(content: Any, received: dict[str, Any], settings: Any, context: Any) -> Any:
    spec = settings["spec"]
    is_lossy = "step" in settings and _core.is_lossy_method(spec)
    residuals = dict(context.state.get(_RESIDUALS, {}))  # a copy, in case a tensor is rejected
    if residuals.get("session") != settings["session"]:  # the state outlives a run
        residuals = {"session": settings["session"]}
    packed = dict(content)
    for key, record in content.array_records.items():
        reference, encode = reference_record(received, key), exact(spec)
        if is_lossy:
            scope, is_trained = f"{context.node_id}/{key}", holds_weights(key, record, reference)
            encode = UpdateEncoder(spec, settings["step"], scope, residuals, is_trained)
        packed[key] = pack(record, reference, encode)
    context.state[_RESIDUALS] = ConfigRecord(residuals)
    return RecordDict(packed)
