"""FSDP2: wrappers around the collectives of each parameter group of ``fully_shard``.

The FSDP-based ``replicate`` has the same parameter groups, with an all-reduce only.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._comm.layout import Tensors, fill_bucket
from gradwire.torch._comm.rendezvous import user_group
from gradwire.torch._config.options import is_disabled
from gradwire.torch._config.roles import describe
from gradwire.torch._fsdp.state import ShardedState
from gradwire.torch._session.joining import Wishes

_logger = logging.getLogger("gradwire.torch")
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
    if any(isinstance(_compat.fsdp2_comms(part).all_gather, _Wrapper) for part in parts):
        raise ArgumentError("a part of this model has a gradwire hook already; attach only once")
    groups = [group for part in parts for group in _compat.fsdp2_process_groups(part)]

    def check() -> None:
        if replicate_group is not None:
            _check_replicas(replicate_group, parts)

    extra = [] if replicate_group is None else [user_group(replicate_group)]
    has_replicas = extra or any(_compat.fsdp2_process_groups(part)[2] is not None for part in parts)
    state = ShardedState("HSDP" if has_replicas else "FSDP2", wishes, [*groups, *extra], check)
    units = {part: _Unit(state, part, k, replicate_group) for k, part in enumerate(parts)}
    for module, own in modules.items():
        for name in filter(partial(hasattr, module), _SETTERS):
            setter = partial(_call_unwrapped, [units[part] for part in own], getattr(module, name))
            setattr(module, name, setter)
    if not state.options.is_disabled:
        # No output may be used before every rank has decoded the last all-gather.
        model.register_forward_hook(torch.compiler.disable(lambda *_: state.end_pass()))
    return state


def _check_replicas(replicate_group: Any, parts: Sequence[Any]) -> None:
    others = set(dist.get_process_group_ranks(replicate_group)) - {dist.get_rank()}
    for group in {_compat.fsdp2_process_groups(part)[0] for part in parts} - {None}:
        if shared := others.intersection(dist.get_process_group_ranks(group)):
            raise ArgumentError(
                f"replicate_group: rank {min(shared)} holds other shards than rank "
                f"{dist.get_rank()}; give the ranks that hold the same shards"
            )


def _call_unwrapped(
    units: Sequence[_Unit], setter: Callable[..., None], *args: Any, **kwargs: Any
) -> None:
    for unit in units:
        unit.unwrap()
    try:
        setter(*args, **kwargs)
    finally:
        for unit in units:
            unit.wrap()


class _Unit:
    """Routes the collectives of one parameter group through the state."""

    def __init__(self, state: ShardedState, part: Any, number: int, replicate_group: Any) -> None:
        self._state, self._part, self._number = state, part, number
        self._replicate_group = replicate_group
        # Keyed by FSDP's own objects, since load_state_dict and to_empty replace parameters.
        self._rules = {p: state.options.rules.group_of(p.sharded_param) for p in part.fsdp_params}
        self.wrap()

    def wrap(self) -> None:
        self._plain = gather, scatter, replicas, hook = _compat.fsdp2_comms(self._part)
        wrapped = _compat.Fsdp2Comms(
            self._wrapped(gather, self._all_gather, "set_custom_all_gather"),
            self._wrapped(scatter, self._reduce_scatter, "set_custom_reduce_scatter"),
            None if replicas is None else _compat.GroupProxy(replicas, self._all_reduce),
            hook if self._replicate_group is None else self._average_replicas,
        )
        _compat.fsdp2_set_comms(self._part, wrapped)

    def unwrap(self) -> None:
        _compat.fsdp2_set_comms(self._part, self._plain)

    def _wrapped(self, plain: Any, call: Callable[..., Any], setter: str) -> _Wrapper:
        if type(plain).__module__.startswith("torch."):
            return _Wrapper(plain, call)
        if self._state.options.spec.method:  # the user's collective may compute anything
            _logger.warning("%s: %s stays in use, uncompressed", setter, type(plain).__name__)
        return _Wrapper(plain, plain)

    def _all_gather(
        self, output_tensor: Any, input_tensor: Any, group: Any, async_op: bool = False
    ) -> Any:
        tensors = self._layout(input_tensor, self._part.fsdp_params)
        plain = partial(self._plain.all_gather, async_op=async_op)
        return self._state.all_gather(
            output_tensor, input_tensor, group, tensors, self._number, plain
        )

    def _reduce_scatter(
        self, output_tensor: Any, input_tensor: Any, group: Any, op: Any, async_op: bool = False
    ) -> None:
        tensors, plain = self._gradient_layout(output_tensor), self._plain.reduce_scatter
        self._state.reduce_scatter(
            output_tensor, input_tensor, group, op, tensors, self._number, plain
        )

    def _all_reduce(self, shard: Any, group: Any, op: Any) -> None:
        self._state.all_reduce(shard, group, op, self._gradient_layout(shard), self._number)

    def _average_replicas(self, shard: Any) -> None:
        self._all_reduce(shard, self._replicate_group, dist.ReduceOp.AVG)
        if self._plain.all_reduce_hook is not None:
            self._plain.all_reduce_hook(shard)

    def _gradient_layout(self, shard: Any) -> Tensors:
        trained = [p for p in self._part.fsdp_params if p.sharded_param.requires_grad]
        return self._layout(shard, trained)

    def _layout(self, shard: Any, parameters: Sequence[Any]) -> Tensors:
        """The padded shapes in a shard, which affect only the compressed size.

        If they do not add up, as with unused parameters, the shard is coded as one flat tensor.
        """
        shapes = [tuple(p.padded_sharded_param_size) for p in parameters]
        return fill_bucket(shapes, [self._rules[p] for p in parameters], shard.numel())


class _Wrapper:
    """FSDP2's interface of a collective; buffers still come from the wrapped one."""

    def __init__(self, plain: Any, call: Callable[..., Any]) -> None:
        self.allocate = plain.allocate
        self._call = call

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._call(*args, **kwargs)
