"""The client mod. Flower starts a process per message, so it keeps nothing in memory."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

from flwr.app import Error, Message, RecordDict
from flwr.common.constant import ErrorCode

from gradwire import _core
from gradwire.errors import FileError, GradwireError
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
from gradwire.integrations.flower._state import ClientState
from gradwire.integrations.flower._updates import UpdateEncoder


def gradwire_mod(message: Any, context: Any, call_next: Callable[[Any, Any], Any]) -> Any:
    """Decompress the weights from a ``GradwireStrategy`` and compress the reply with its spec.

    Put it first, as in ``ClientApp(mods=[gradwire_mod, ...])``, so that other mods see plain
    arrays. Messages from other strategies pass through. The last weights and the error-feedback
    residuals are kept in ``context.state``, under keys that begin with "gradwire.", or above
    128 MiB in a file in the folder that the node config's "gradwire-state-dir" names.
    """
    if not message.has_content() or KEY not in message.content.config_records:
        return call_next(message, context)
    content = dict(message.content)
    settings = content.pop(KEY)
    state = ClientState(context)
    try:
        received = {
            key: unpack(record, state.weights.get(key, {}))
            for key, record in message.content.array_records.items()
        }
    except GradwireError as error:
        return _failure(message, f"{RESEND}: {error}")
    state.weights = received
    for key, record in received.items():
        content[key] = snapshot(record)  # the app may change or empty it
    message.content = RecordDict(content)

    try:
        reply = call_next(message, context)
    except Exception:
        with contextlib.suppress(FileError):  # the app's error is the one to report
            state.save()
        raise
    try:
        try:
            if reply.has_content():
                reply.content = _compress(reply.content, state, settings, context.node_id)
        finally:
            state.save()
    except GradwireError as error:
        return _failure(message, f"{UNSENT}: {error}")
    return reply


def _failure(message: Any, reason: str) -> Any:
    return Message(Error(ErrorCode.MOD_FAILED_PRECONDITION, reason), reply_to=message)


def _compress(content: Any, state: ClientState, settings: Any, node_id: int) -> Any:
    spec = settings["spec"]
    is_lossy = "step" in settings and _core.is_lossy_method(spec)
    residuals = dict(state.residuals)  # a copy, in case a tensor is rejected
    if residuals.get("session") != settings["session"]:  # the state outlives a run
        residuals = {"session": settings["session"]}
    packed = dict(content)
    for key, record in content.array_records.items():
        reference, encode = reference_record(state.weights, key), exact(spec)
        if is_lossy:
            scope, is_trained = f"{node_id}/{key}", holds_weights(key, record, reference)
            encode = UpdateEncoder(spec, settings["step"], scope, residuals, is_trained)
        packed[key] = pack(record, reference, encode)
    state.residuals = residuals
    return RecordDict(packed)
