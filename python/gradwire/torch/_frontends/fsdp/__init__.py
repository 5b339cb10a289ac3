"""Compressed collectives for FSDP1 and FSDP2."""

from __future__ import annotations

from typing import Any

from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._config.options import Arguments
from gradwire.torch._frontends.fsdp import fsdp1, fsdp2
from gradwire.torch._frontends.fsdp.state import ShardedState
from gradwire.torch._loop.events import optimizers_in
from gradwire.torch._loop.scaling import Scaler, check_scaler


def attach_sharded(
    model: Any,
    spec: str,
    *,
    replicate_group: Any = None,
    optimizer: object = None,
    scaler: Scaler | None = None,
    **options: Any,
) -> ShardedState:
    """``attach`` for a sharded model."""
    if "group" in options:
        raise ArgumentError("group: sharded models use the process groups they are sharded on")
    optimizers = optimizers_in(optimizer)
    check_scaler(scaler)
    arguments = Arguments(spec, **options)
    if _compat.fsdp1_modules(model):
        collectives = fsdp1.attach(model, arguments, replicate_group)
    else:
        collectives = fsdp2.attach(model, arguments, replicate_group, optimizers, scaler)
    state = ShardedState(collectives)
    state.bind(optimizer=optimizer, scaler=scaler)
    return state
