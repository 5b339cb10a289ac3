"""FSDP2: attaches to each parameter group of ``fully_shard``.

The FSDP-based ``replicate`` has the same parameter groups, with an all-reduce only.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._comm.rendezvous import user_group
from gradwire.torch._config.names import Names
from gradwire.torch._config.options import Arguments, Options
from gradwire.torch._config.roles import describe
from gradwire.torch._config.support import can_scatter
from gradwire.torch._frontends.fsdp.collectives import Collectives, ranks_of
from gradwire.torch._frontends.fsdp.unit import Unit, Wrapper, replicas_of
from gradwire.torch._frontends.fsdp.unsharded import check_memory
from gradwire.torch._loop.scaling import Scaler

# The methods of FSDPModule that would discard the wrappers, or reject them.
_SETTERS = (
    "set_all_reduce_hook",
    "set_allocate_memory_from_process_group_for_comm",
    "set_custom_all_gather",
    "set_custom_all_reduce",
    "set_custom_reduce_scatter",
    "set_symm_mem_for_comm",
)


def attach(
    model: Any,
    arguments: Arguments,
    replicate_group: Any,
    optimizers: Sequence[Any],
    scaler: Scaler | None,
) -> Collectives:
    arguments = arguments._replace(parameters=partial(describe, model))
    modules = {m: _compat.fsdp2_parameter_groups(m) for m in _compat.fsdp2_modules(model)}
    # The modules of fully_shard([a, b]) share their parameter group.
    parts = list(dict.fromkeys(part for own in modules.values() for part in own))
    if not parts:
        raise ArgumentError("fully_shard manages no parameter of this model")
    arguments = arguments._replace(device=parts[0].device)
    if any(isinstance(_compat.fsdp2_comms(part).all_gather, Wrapper) for part in parts):
        raise ArgumentError("a part of this model has a gradwire hook already; attach only once")
    for module in modules:  # after a forward pass, a module may hold unsharded parameters
        module.reshard()
    groups = [group for part in parts for group in _compat.fsdp2_process_groups(part)]

    def check(options: Options) -> None:
        if replicate_group is not None:
            _check_replicas(replicate_group, parts)
        _check_lossless(_without_lossy_hop(parts, replicate_group, options), options, model)
        is_shared = any(group is not None and group.size() > 1 for group in groups)
        if is_shared and options.spec.is_lossy and not (has_replicas or can_scatter(options.given)):
            check_memory(
                (p for part in parts for p in part.fsdp_params), options, optimizers, scaler
            )

    extra = [] if replicate_group is None else [user_group(replicate_group)]
    has_replicas = any(replicas_of(part, replicate_group) is not None for part in parts)
    state = Collectives("HSDP" if has_replicas else "FSDP2", arguments, [*groups, *extra], check)
    mesh_size = max(part.mesh_info.mesh.size() for part in parts) * (
        extra[0].size() if extra else 1
    )
    for session in state.sessions.values():
        if mesh_size >= dist.get_world_size():
            session.assume_no_copies()
    spec = state.options.spec
    names = Names(describe(model)) if spec.is_lossy or spec.is_blockwise else None
    exact = _without_lossy_hop(parts, replicate_group, state.options)
    units = {
        part: Unit(state, part, k, replicate_group, None if part in exact else names)
        for k, part in enumerate(parts)
    }
    hops = dict.fromkeys(unit.lossy_ranks for unit in units.values() if spec.is_lossy)
    for ranks in filter(None, hops):
        own = [unit for unit in units.values() if unit.lossy_ranks == ranks]
        shards = {name: shard for unit in own for shard, name in unit.names.items()}
        state.add_hop(ranks, shards, own[0].scatters)
    if spec.is_lossy:
        _protect_copies(state, units)
    for options in (state.options, *(session.options for session in state.sessions.values())):
        options.rules.release()
    for unit in units.values():
        state.on_close(unit, Unit.detach)

    for module, own in modules.items():
        calls = dict.fromkeys(_SETTERS, partial(_call_unwrapped, [units[part] for part in own]))
        calls["reset_iter_state"] = partial(_end_interrupted_pass, state)
        for name, call in calls.items():
            if hasattr(module, name):
                setattr(module, name, partial(call, getattr(module, name)))
                state.on_close(module, operator.methodcaller("__delattr__", name))
    return state


def _end_interrupted_pass(state: Collectives, reset_iter_state: Callable[[], None]) -> None:
    """End the step normally after a backward pass has raised, and commit what was reduced.

    Ranks whose pass did not raise are waiting for this rank at the end of their step.
    """
    reset_iter_state()
    state.end_pass()


def _without_lossy_hop(parts: Sequence[Any], replicate_group: Any, options: Options) -> list[Any]:
    """The parameter groups of a hybrid model that have no replicas and must stay lossless.

    Their reduce-scatter can keep no residuals, nor share its ranks with a lossy all-reduce.
    """
    replicas = {part: replicas_of(part, replicate_group) for part in parts}
    taken = {ranks_of(group) for group in replicas.values() if group is not None}
    if not (taken and options.spec.is_lossy):
        return []
    fits = can_scatter(options.given)
    return [
        part
        for part in parts
        if replicas[part] is None
        and (shards := _compat.fsdp2_process_groups(part)[0]) is not None
        and shards.size() > 1
        and (not fits or ranks_of(shards) in taken)
    ]


def _check_lossless(parts: Sequence[Any], options: Options, model: torch.nn.Module) -> None:
    own = {id(_compat.fsdp2_parameter(p)) for part in parts for p in part.fsdp_params}
    for one in describe(model) if own else ():
        spec = options.given[options.rules.group_of(one.tensor)]
        if id(one.tensor) in own and spec.is_lossy:
            raise ArgumentError(
                f"spec {spec.text!r} works between this model's replicas, but {one.names[0]} has "
                "none. Exempt all such parameters, as in "
                f"rules=[gradwire.torch.Rule({one.names[0]!r}, spec='lossless')]; patterns take *"
            )


def _protect_copies(state: Collectives, units: dict[Any, Unit]) -> None:
    """Ranks that tensor parallelism gives the same parameter must also compress it alike."""
    named: dict[str, tuple[Any, Any]] = {
        name: (_compat.fsdp2_parameter(record), part)
        for part, unit in units.items()
        for record, name in unit.names.items()
    }
    placements = {n: _compat.fsdp2_model_placements(part, p) for n, (p, part) in named.items()}
    if not any(placements.values()):
        return
    unsplit = [name for name, own in placements.items() if all(p.is_replicate() for p in own)]
    for lossy in state.lossy_states():
        lossy.set_replicated(unsplit)
    # Under expert parallelism, the unsplit parameters are sharded over all ranks and have no copy.
    ranks = max(p.device_mesh.size() for p, _ in named.values())
    cuts = {name: _cuts_of(p, placements[name]) for name, (p, _) in named.items()}
    copies = [
        name
        for name, (_, part) in named.items()
        if part.mesh_info.mesh.size() * math.prod(count for _, count in cuts[name]) < ranks
    ]
    is_even = all(length % count == 0 for own in cuts.values() for length, count in own)
    for hop in state.hops.values():
        # In a reduce-scatter of a single method, each shard's mean depends on nothing else.
        if hop.lossy is not None and not (hop.scatters and state.options.rules.only_exempt()):
            means = hop.lossy.means
            names = [name + suffix for name in copies for suffix in means.tensors.suffixes]
            means.state.keep_copies_equal(names, has_same_layout=is_even)


def _cuts_of(parameter: Any, placements: Sequence[Any]) -> list[tuple[int, int]]:
    """The length of each dimension that these last placements split, and its number of parts."""
    sizes = parameter.device_mesh.shape[parameter.device_mesh.ndim - len(placements) :]
    return [
        (parameter.shape[placement.dim], size)
        for placement, size in zip(placements, sizes, strict=True)
        if hasattr(placement, "dim")
    ]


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
