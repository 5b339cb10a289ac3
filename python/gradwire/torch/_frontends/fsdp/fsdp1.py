"""FSDP1: a communication hook for the gradients. Its all-gathers are only counted."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch.distributed as dist

from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._config.options import Arguments, Options
from gradwire.torch._config.roles import Described
from gradwire.torch._frontends.fsdp.collectives import Collectives, ranks_of
from gradwire.torch._layout import ALL_GATHER, REDUCE_SCATTER, BucketTensor, Layout, dtype_name


def attach(model: Any, arguments: Arguments, replicate_group: Any) -> Collectives:
    modules = _compat.fsdp1_modules(model)
    unhooked = [module for module in modules if not _compat.fsdp1_has_hook(module)]

    def check(options: Options) -> None:
        if replicate_group is not None:
            raise ArgumentError("replicate_group: only for FSDP2; with FSDP1 use HYBRID_SHARD")
        if arguments.gather != "whole":
            raise ArgumentError(
                "gather: FSDP1 gathers its parameters itself; only for FSDP2 (fully_shard)"
            )
        if unhooked != modules and not options.is_disabled:
            raise ArgumentError("register_comm_hook: this model already has a communication hook")

    groups = [g for m in modules for g in (m.process_group, _compat.fsdp1_replicate_group(m))]
    arguments = arguments._replace(parameters=_flat_parameters, device=modules[0].compute_device)
    state = Collectives("FSDP1", arguments, groups, check)
    for number, module in enumerate(unhooked):
        _compat.fsdp1_set_hook(module, partial(_reduce, module, number), state)
        state.on_close(module, lambda held: _compat.fsdp1_set_hook(held, None, None))
        session = state.sessions.get(ranks_of(module.process_group))
        if session is not None and session.spans_nodes:
            _compat.fsdp1_watch_gathers(module, partial(session.count_ring, ALL_GATHER))
            state.on_close(module, lambda held: _compat.fsdp1_watch_gathers(held, None))
    return state


def _flat_parameters() -> Sequence[Described]:
    raise ArgumentError(
        "rules: FSDP1 hands over gradients as one flat tensor, without names; use FSDP2 "
        "(fully_shard)"
    )


def _reduce(module: Any, owner: int, state: Collectives, gradient: Any, shard: Any = None) -> None:
    """Divide and reduce in the order that FSDP1 uses without a hook; NO_SHARD gives no shard."""
    before, after = _compat.fsdp1_divide_factors(module)
    group, add = module.process_group, dist.ReduceOp.SUM
    result = gradient if shard is None else shard
    layout = Layout(owner, dtype_name(gradient.dtype), (BucketTensor((result.numel(),)),))
    gradient.div_(before)
    if shard is not None:
        scattered = layout._replace(operation=REDUCE_SCATTER)
        state.wait(state.reduce(scattered, shard, gradient, group, add, _compat.reduce_scatter))
        group = _compat.fsdp1_replicate_group(module)
    if group is not None:
        state.wait(state.reduce(layout, result, result, group, add, _compat.all_reduce))
    state.end_reduction()
    result.div_(after)
