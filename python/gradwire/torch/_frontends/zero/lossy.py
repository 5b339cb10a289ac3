"""A ``ShardedOptimizer``'s gradients by a lossy method: one pass over all buckets per step."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from gradwire.errors import ArgumentError
from gradwire.torch._config.names import Names
from gradwire.torch._config.spec import describe_spec
from gradwire.torch._frontends.zero.owned import Bucket, Owned
from gradwire.torch._layout import BucketTensor, Layout, dtype_name
from gradwire.torch._session.checkpoint import merge_states
from gradwire.torch._session.session import Session


class LossyGradients:
    """Stateless quantizers scatter. Error feedback needs whole tensors, and so an all-reduce."""

    def __init__(self, session: Session, owned: Sequence[Owned]) -> None:
        self._session, self._owned = session, owned
        self._scatters = describe_spec(session.options.spec.text).state == "none"
        shapes = {o.name: o.cut.slot if self._scatters else o.cut.whole for o in owned}
        lossy = session.track(Names.from_mapping(self._runs()), shapes, self._scatters)
        assert lossy is not None
        self.lossy = lossy

    def follow(self, optimizer: torch.optim.Optimizer) -> None:
        """optimizer: the one that steps the runs."""
        self.lossy.follow_parameters(self._runs())
        self.lossy.bind([optimizer], None)

    def reduce(self, buckets: Sequence[Bucket], used: set[int], loss_scale: float | None) -> None:
        self.lossy.scale.set(loss_scale)
        start = self._scatter if self._scatters else self._all_reduce
        for finish in [start(bucket, used) for bucket in buckets if bucket.is_in(used)]:
            finish()
        self._session.finish_step(one.run.grad for one in self._owned)
        self.lossy.look_after_pass()

    def save(self) -> dict[str, Any]:
        return self._session.state_dict(has_slots=False)

    def load(self, saved: dict[str, Any] | list[dict[str, Any]]) -> None:
        """saved: this rank's state, or those of any number of ranks, which may be none."""
        session = self._session
        if isinstance(saved, dict):
            session.load_state_dict(saved)
        elif len(saved) == session.world:
            session.load_state_dict(saved[session.rank])
        elif saved and not self._scatters:
            if session.options.is_hierarchical:
                raise ArgumentError("state: with local_group, residuals need the same nodes")
            session.load_state_dict(merge_states(saved, session.rank, session.world))

    def _scatter(self, bucket: Bucket, used: set[int]) -> Callable[[], None]:
        mean = bucket.reduce(bucket.pack(bucket.gradients()), is_named=True)
        return lambda: bucket.take_mean(mean(), used)

    def _all_reduce(self, bucket: Bucket, used: set[int]) -> Callable[[], None]:
        members = [one for one in bucket.owned if id(one.parameter) in used]
        sizes = [one.cut.elements for one in members]
        first = members[0]
        flat = torch.zeros(sum(sizes), dtype=first.gradient_dtype, device=first.parameter.device)
        parts = list(zip(members, flat.split(sizes), strict=True))
        for one, part in parts:
            if one.parameter.grad is not None:
                part.copy_(one.cut.flat(one.parameter.grad.to_dense()))
        tensors = tuple(BucketTensor(one.cut.whole) for one in members)
        names = tuple(one.name for one in members)
        layout = Layout(
            bucket.number,
            dtype_name(flat.dtype),
            tensors,
            names=names,
            replaces_reduce_scatter=True,
        )
        transfer = self._session.start(layout, flat, average=True)

        def finish() -> None:
            self._session.wait(transfer)
            for one, part in parts:
                begin = one.rank * one.cut.length
                one.run.grad = part[begin : begin + len(one.run)].to(one.run, copy=True)

        return finish

    def _runs(self) -> dict[str, torch.Tensor]:
        return {one.name: one.run for one in self._owned}
