"""FSDP2: attaches to each parameter group of ``fully_shard``.

The FSDP-based ``replicate`` has the same parameter groups, with an all-reduce only.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch.distributed as dist

from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._comm.rendezvous import user_group
from gradwire.torch._config.names import Names
from gradwire.torch._config.options import is_disabled
from gradwire.torch._config.roles import describe
from gradwire.torch._fsdp.state import ShardedState
from gradwire.torch._fsdp.unit import Unit, Wrapper, replicas_of
from gradwire.torch._session.joining import Wishes

_FIRST_VERSION = "2.9"  # with custom collectives
# The methods of FSDPModule that would discard the wrappers, or reject them.
_SETTERS = (
    "set_all_reduce_hook",
    "set_allocate_memory_from_process_group_for_comm",
    "set_custom_all_gather",
    "set_custom_reduce_scatter",
    "set_symm_mem_for_comm",
)


def attach(model: Any, wishes: Wishes, replicate_group: Any) -> ShardedState:
    wishes = wishes._replace(parameters=partial(describe, model))
    if is_disabled() and replicate_group is None and not _compat.has_version(_FIRST_VERSION):
        return ShardedState("FSDP2", wishes, [], lambda: None)
    _compat.require_version(_FIRST_VERSION, "attach with fully_shard (FSDP2)")
    modules = {m: _compat.fsdp2_parameter_groups(m) for m in _compat.fsdp2_modules(model)}
    # The modules of fully_shard([a, b]) share their parameter group.
    parts = list(dict.fromkeys(part for own in modules.values() for part in own))
    if not parts:
        raise ArgumentError("fully_shard manages no parameter of this model")
    if any(isinstance(_compat.fsdp2_comms(part).all_gather, Wrapper) for part in parts):
        raise ArgumentError("a part of this model has a gradwire hook already; attach only once")
    for module in modules:  # after a forward pass, a module may hold unsharded parameters
        module.reshard()
    groups = [group for part in parts for group in _compat.fsdp2_process_groups(part)]

    def check() -> None:
        if replicate_group is not None:
            _check_replicas(replicate_group, parts)

    extra = [] if replicate_group is None else [user_group(replicate_group)]
    has_replicas = all(replicas_of(part, replicate_group) is not None for part in parts)
    state = ShardedState("HSDP" if has_replicas else "FSDP2", wishes, [*groups, *extra], check)
    spec = state.options.spec
    names = Names(describe(model) if spec.is_lossy or spec.bits else ())
    units = {part: Unit(state, part, k, replicate_group, names) for k, part in enumerate(parts)}
    hops = dict.fromkeys(unit.lossy_ranks for unit in units.values() if spec.is_lossy)
    for ranks in filter(None, hops):
        own = [unit for unit in units.values() if unit.lossy_ranks == ranks]
        shards = {name: shard for unit in own for shard, name in unit.names.items()}
        state._add_hop(ranks, shards, own[0].scatters)
    for options in (state.options, *(session.options for session in state._sessions.values())):
        options.rules.release()
    for unit in units.values():
        state._on_close(unit, Unit.detach)

    for module, own in modules.items():
        calls = dict.fromkeys(_SETTERS, partial(_call_unwrapped, [units[part] for part in own]))
        for name, call in (calls | {"reset_iter_state": partial(_abandon_pass, state)}).items():
            if hasattr(module, name):
                setattr(module, name, partial(call, getattr(module, name)))
                state._on_close(module, operator.methodcaller("__delattr__", name))
    return state


def _abandon_pass(state: ShardedState, reset_iter_state: Callable[[], None]) -> None:
    """End a pass that has raised. Ranks of the same groups that did not raise wait for this."""
    reset_iter_state()
    state._end_pass()


def _check_replicas(replicate_group: Any, parts: Sequence[Any]) -> None:
    others = set(dist.get_process_group_ranks(replicate_group)) - {dist.get_rank()}
    for group in {_compat.fsdp2_process_groups(part)[0] for part in parts} - {None}:
        if shared := others.intersection(dist.get_process_group_ranks(group)):
            raise ArgumentError(
                f"replicate_group: rank {min(shared)} holds other shards than rank "
                f"{dist.get_rank()}; give the ranks that hold the same shards"
            )


def _call_unwrapped(
    units: Sequence[Unit], setter: Callable[..., None], *args: Any, **kwargs: Any
) -> None:
    for unit in units:
        unit.unwrap()
    try:
        setter(*args, **kwargs)
    finally:
        for unit in units:
            unit.wrap()
