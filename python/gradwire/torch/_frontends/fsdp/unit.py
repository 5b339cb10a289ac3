"""The collectives of one FSDP2 parameter group, routed through the model's state."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist

from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._config.names import Names
from gradwire.torch._frontends.fsdp.collectives import Collectives, Group, ranks_of
from gradwire.torch._frontends.fsdp.overlap import Reduction
from gradwire.torch._frontends.fsdp.unsharded import (
    join_shards,
    own_shards,
    split_shards,
    wanted_shards,
)
from gradwire.torch._layout import (
    ALL_GATHER,
    ALL_REDUCE,
    REDUCE_SCATTER,
    BucketTensor,
    Layout,
    Operator,
    dtype_name,
    fill_bucket,
)

_logger = logging.getLogger("gradwire.torch")
_NO_PARTIAL_SUMS = (
    "error feedback cannot follow set_requires_all_reduce(False) on a mesh with one replica; omit "
    "that call, which saves nothing there, or use set_requires_gradient_sync(False)"
)


@cache
def _announce_missing_overlap() -> None:
    if _compat.is_newer_than_tested() and dist.get_rank() == 0:
        _logger.warning(
            "PyTorch %s is newer than this gradwire, so FSDP2's reductions do not overlap with "
            "the backward pass. Results are unaffected, but steps may take longer",
            torch.__version__,
        )


def _is_pytorchs(collective: object) -> bool:
    return collective is None or type(collective).__module__.startswith("torch.")


def replicas_of(part: Any, replicate_group: Group | None) -> Group | None:
    """The group of a parameter group's last all-reduce, if it has several ranks."""
    groups = (replicate_group, _compat.fsdp2_process_groups(part)[2])
    return next((group for group in groups if group is not None and group.size() > 1), None)


class Unit:
    def __init__(
        self,
        state: Collectives,
        part: Any,
        number: int,
        replicate_group: Group | None,
        names: Names | None,
    ) -> None:
        """names: None unless this parameter group's last hop is lossy."""
        self._state, self._part, self._number = state, part, number
        self._replicate_group = replicate_group
        # Keyed by FSDP's own objects, since load_state_dict and to_empty replace parameters.
        own = {p: _compat.fsdp2_parameter(p) for p in part.fsdp_params}
        self._rules = {p: state.options.rules.group_of(tensor) for p, tensor in own.items()}
        self.names = {p: name for p in own if names is not None and (name := names.get(own[p]))}
        shards, _, self._mesh_replicas = _compat.fsdp2_process_groups(part)
        replicas = replicas_of(part, replicate_group)
        self.scatters, last = replicas is None, shards if replicas is None else replicas
        is_lossy = names is not None and last is not None and last.size() > 1
        self.lossy_ranks = ranks_of(last) if is_lossy else ()  #: of the hop that is lossy
        # Of the reduction that FSDP2 is making:
        self._reduced: list[Any] = []
        self._coded: set[str] = set()
        self._defers = False
        self._deferred: Reduction | None = None
        self._plain_post_backward, part.post_backward = part.post_backward, self._post_backward
        self._plain_finalize, part.finalize_backward = part.finalize_backward, self._finalize
        self.wrap()

    def wrap(self) -> None:
        self._plain = gather, scatter, replicas, hook = _compat.fsdp2_comms(self._part)
        all_reduce = _compat.fsdp2_all_reduce(self._part)
        if replicas is not None and self._may_replace(all_reduce, "set_custom_all_reduce"):
            replicas = _compat.GroupProxy(replicas, self._all_reduce)
        wrapped = _compat.Fsdp2Comms(
            self._wrapped(gather, self._all_gather, "set_custom_all_gather"),
            self._wrapped(scatter, self._reduce_scatter, "set_custom_reduce_scatter"),
            replicas,
            hook if self._replicate_group is None else self._average_replicas,
        )
        _compat.fsdp2_set_comms(self._part, wrapped)

    def unwrap(self) -> None:
        _compat.fsdp2_set_comms(self._part, self._plain)

    def detach(self) -> None:
        self.unwrap()
        self._part.post_backward = self._plain_post_backward
        self._part.finalize_backward = self._plain_finalize

    def _wrapped(self, plain: Any, call: Callable[..., Any], setter: str) -> Wrapper:
        return Wrapper(plain, call if self._may_replace(plain, setter) else plain)

    def _may_replace(self, plain: Any, setter: str) -> bool:
        if _is_pytorchs(plain):
            return True
        # The user's collective may compute anything, so it cannot be replaced.
        if self._state.options.spec.method or self.names:
            _logger.warning("%s: %s stays in use, uncompressed", setter, type(plain).__name__)
        return False

    def _all_gather(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: Group,
        async_op: bool = False,
    ) -> dist.Work | None:
        layout = self._layout(ALL_GATHER, input_tensor, self._part.fsdp_params)
        layout = layout._replace(sends_deltas=self._state.options.gather == "delta")
        plain = partial(self._plain.all_gather, async_op=async_op)
        return self._state.all_gather(
            layout, output_tensor, input_tensor, group, plain, is_async=async_op
        )

    def _post_backward(self, *unused: object) -> None:
        state, part = self._state, self._part
        self._reduced = reduced = _compat.fsdp2_reduced_parameters(part)
        if not (reduced and state.sessions):
            self._plain_post_backward(*unused)
            return
        _announce_missing_overlap()
        is_read = self._plain.all_reduce_hook is not None or _compat.fsdp2_reads_early(part)
        is_read |= not _is_pytorchs(_compat.fsdp2_all_reduce(part))
        has_two_hops = self._mesh_replicas is not None and self._replicate_group is not None
        self._defers = not (is_read or has_two_hops) and _compat.backward_pass_id() is not None
        self._defers &= not state.options.spec.is_blockwise  # it overlaps on FSDP2's own stream
        reaches_hop = part.all_reduce_grads or self._mesh_replicas is None or self.scatters
        is_lossy = self.lossy_ranks and reaches_hop
        names = self._names_of(reduced) if is_lossy else ()
        self._coded = set(state.begin_reduction(self.lossy_ranks, names))
        self._deferred = None
        self._plain_post_backward(*unused)
        if (deferred := self._deferred) is not None:
            deferred.targets = [
                (p.sharded_param.grad, p.padded_sharded_param_size) for p in reduced
            ]
            deferred.divisor = _compat.fsdp2_divisor(part, deferred.result.dtype)
            state.overlap.add(deferred)
            self._deferred = None
        state.end_reduction()

    def _finalize(self) -> None:
        if _compat.backward_pass_id() is None:  # a pipeline schedule has reduced all gradients
            self._state.end_pass()
        self._plain_finalize()

    def _reduce_scatter(
        self,
        output_tensor: torch.Tensor,
        input_tensor: torch.Tensor,
        group: Group,
        op: Operator,
        async_op: bool = False,
    ) -> None:
        state = self._state
        layout = self._layout(REDUCE_SCATTER, output_tensor, self._reduced, group)
        if not self._coded and self.lossy_ranks in state.hops:
            layout = layout._replace(names=())
        session = state.session_for(group, layout, input_tensor)
        defers = self._defers and session is not None and len(layout.tensors) == len(self._reduced)
        adds_later = self._mesh_replicas is not None and _compat.fsdp2_adds_partial_sums(self._part)
        defers = defers and self.scatters and not adds_later
        if layout.names and (hop := state.hops.get(self.lossy_ranks)) and hop.is_unsharded:
            if adds_later:
                with state.failing_together():
                    raise ArgumentError(_NO_PARTIAL_SUMS)
            self._reduce_unsharded(layout, output_tensor, input_tensor, group, op, defers)
            return
        result = torch.empty_like(output_tensor) if defers else output_tensor
        plain = self._plain.reduce_scatter
        pending = state.reduce(layout, result, input_tensor, group, op, plain, is_deferred=defers)
        if defers:
            self._deferred = Reduction(result, pending, is_reduce_scatter=True)
            self._deferred.replace(output_tensor)
        else:
            state.wait(pending)

    def _reduce_unsharded(
        self,
        layout: Layout,
        output: torch.Tensor,
        source: torch.Tensor,
        group: Group,
        op: Operator,
        defers: bool,
    ) -> None:
        state, reduced = self._state, self._reduced
        coded = [p for p in reduced if self.names[p] in self._coded]
        gradients = split_shards(reduced, source.view(group.size(), -1))
        tensors = [BucketTensor(_compat.fsdp2_unsharded_shape(p), self._rules[p]) for p in coded]
        layout = layout._replace(
            operation=ALL_REDUCE,
            tensors=tuple(tensors),
            names=self._names_of(coded),
            replaces_reduce_scatter=True,
        )
        whole = join_shards(coded, [gradients[p] for p in coded])
        shards = wanted_shards(coded, whole)
        pending = state.reduce(layout, whole, whole, group, op, _compat.all_reduce, shards)
        is_scattered = pending is not None and pending.transfer.is_scattered
        reduction = Reduction(shards.output if is_scattered else whole, pending, True)
        if not (is_scattered and any(shards.sizes)):
            reduction.select = partial(own_shards, coded, group.rank())
        if apart := [p for p in reduced if self.names[p] not in self._coded]:
            rest = torch.cat([gradients[p] for p in apart], 1)
            means, plain = rest.new_empty(rest.size(1)), self._plain.reduce_scatter
            lossless = self._layout(REDUCE_SCATTER, means, apart)
            sent = state.reduce(lossless, means, rest.view(-1), group, op, plain)
            select = reduction.select

            def merged(result: torch.Tensor) -> torch.Tensor:
                state.wait(sent)
                parts = split_shards(coded, select(result)) | split_shards(apart, means)
                return torch.cat([parts[p] for p in reduced])

            reduction.select = merged
        if defers and pending is not None and pending.transfer.gather is None:
            self._deferred = reduction
            reduction.replace(output)
        else:
            self._state.wait(pending)
            output.copy_(reduction.select(reduction.result))

    def _all_reduce(self, shard: torch.Tensor, group: Group, op: Operator) -> None:
        if self._deferred is not None:  # the reduce-scatter was the last hop: this rank is alone
            return
        state, layout = self._state, self._layout(ALL_REDUCE, shard, self._reduced, group)
        session = state.session_for(group, layout, shard)
        defers = self._defers and session is not None and len(layout.tensors) == len(self._reduced)
        result = shard.clone() if defers else shard
        pending = state.reduce(
            layout, result, result, group, op, _compat.all_reduce, is_deferred=defers
        )
        if defers and pending is not None and not pending.transfer.layout.is_split:
            self._deferred = Reduction(result, pending, is_reduce_scatter=False)
            self._deferred.replace(shard)
        else:  # where a node gathers the result, all its ranks have to wait at the same point
            state.wait(pending)
            shard.copy_(result)

    def _average_replicas(self, shard: torch.Tensor) -> None:
        assert self._replicate_group is not None
        self._all_reduce(shard, self._replicate_group, dist.ReduceOp.AVG)
        if self._plain.all_reduce_hook is not None:
            self._plain.all_reduce_hook(shard)

    def _layout(
        self,
        operation: str,
        shard: torch.Tensor,
        parameters: Sequence[Any],
        group: Group | None = None,
    ) -> Layout:
        """Padded shapes; if they do not add up, the shard is one flat tensor without a name."""
        shapes = [tuple(p.padded_sharded_param_size) for p in parameters]
        tensors = fill_bucket(shapes, [self._rules[p] for p in parameters], shard.numel())
        names: tuple[str, ...] = ()
        if self.lossy_ranks and group is not None and ranks_of(group) == self.lossy_ranks:
            names = self._names_of(parameters)
            if sum(map(math.prod, shapes)) != shard.numel():
                self._refuse(
                    f"the {shard.numel()} gradients of {', '.join(names)} do not fit their shapes"
                )
        return Layout(self._number, dtype_name(shard.dtype), tensors, None, names, operation)

    def _names_of(self, parameters: Sequence[Any]) -> tuple[str, ...]:
        for p in parameters:
            if p not in self.names:
                shape = tuple(p.sharded_param.shape)
                self._refuse(f"a parameter of shape {shape} was not in the model at attach()")
        return tuple(self.names[p] for p in parameters)

    def _refuse(self, reason: str) -> None:
        with self._state.failing_together():
            raise ArgumentError(
                f"spec {self._state.options.spec.text!r} cannot match a gradient to its "
                f"parameter: {reason}"
            )


class Wrapper:
    """FSDP2's interface of a collective; buffers still come from the wrapped one."""

    def __init__(self, plain: Any, call: Callable[..., Any]) -> None:
        self.allocate = plain.allocate
        self._call = call

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._call(*args, **kwargs)
