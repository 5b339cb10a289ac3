"""A lossy method on the last hop of FSDP2's gradients: between replicas, or else between shards."""

from __future__ import annotations

import math
import weakref
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, cast

from gradwire.torch import _compat
from gradwire.torch._config.names import Names
from gradwire.torch._config.support import can_scatter
from gradwire.torch._layout import Shape
from gradwire.torch._loop import discovery
from gradwire.torch._session.session import Session

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor

_LEAST_APART = 1024  # elements


class LossyHop:
    def __init__(self, session: Session, shards: Mapping[str, Any], scatters: bool) -> None:
        """shards: FSDP2's record of each parameter, by name. scatters: there are no replicas."""
        #: The hop all-reduces whole parameters, as ``unsharded.py`` describes.
        self.is_unsharded = scatters and not can_scatter(session.options.given)
        self.session, self.scatters = session, scatters and not self.is_unsharded
        self._shards = weakref.WeakValueDictionary(shards)  # they refer to the model
        self.parameters = self._current()
        #: Of what this rank exchanges: its shards with their padding, or whole parameters.
        self.shapes = {name: tuple(s.padded_sharded_param_size) for name, s in shards.items()}
        self._offsets: dict[str, Shape] = {}
        if self.is_unsharded:
            self.shapes = {name: _compat.fsdp2_unsharded_shape(s) for name, s in shards.items()}
            self._offsets = {n: _compat.fsdp2_unsharded_offsets(s) for n, s in shards.items()}
        self.names: set[str] = set()  #: that have been sent in this pass
        self.has_begun = False  #: a pass, though perhaps one that sends no name
        if self.is_unsharded:
            session.feedback.keep_by_node()
        self.lossy = session.track(
            Names.from_mapping(self.parameters),
            self.shapes,
            self.scatters,
            has_replicas=not scatters,
        )
        if self.lossy is not None:
            self.lossy.holds_shards = self.is_unsharded
            dtypes = map(_compat.fsdp2_least_reduce_dtype, shards.values())
            width = min((d.itemsize for d in dtypes if d.is_floating_point), default=4)
            self.lossy.means.limit_warm_up(width, phases=1 if scatters else 2)
            discovery.subscribe(self.lossy)

    def offsets_and_sizes(self, name: str) -> tuple[Shape, Shape]:
        """Locate what this rank exchanges of a parameter."""
        if self.is_unsharded:
            return self._offsets[name], self.shapes[name]
        return _compat.local_offsets_and_sizes(self.parameters[name])

    def refresh(self) -> None:
        """``load_state_dict`` and ``to_empty`` replace a model's parameters."""
        self.parameters |= self._current()
        if self.lossy is not None:
            self.lossy.follow_parameters(self.parameters)

    def _current(self) -> dict[str, DTensor]:
        shards = self._shards.items()
        return {name: cast("DTensor", _compat.fsdp2_parameter(shard)) for name, shard in shards}

    def coded(self, names: Sequence[str]) -> Sequence[str]:
        """Return those of a module's gradients that take this hop.

        An all-reduce sends twice as much as FSDP2's reduce-scatter. So what the method leaves
        uncompressed stays with that, unless it is too little to be worth a collective.
        """
        if not self.is_unsharded or self.lossy is None:
            return names
        sizes = {name: math.prod(self.shapes[name]) for name in names}
        coded = self.lossy.needing_method(names)
        rest = sum(sizes.values()) - sum(sizes[name] for name in coded)
        return coded if rest >= _LEAST_APART and 64 * rest > sum(sizes.values()) else names

    def begin(self, names: Iterable[str]) -> None:
        """Call it before FSDP2 touches the gradients of these names."""
        if not self.has_begun and self.lossy is not None and not self.scatters:
            self.refresh()
            self.lossy.look_before_pass()
        self.has_begun = True
        self.names.update(names)

    def commit(self, others: Iterable[Session]) -> None:
        """End the pass once its transfers have ended. others: the model's other sessions."""
        names, self.names, self.has_begun = self.names, set(), False
        overflows = self.session.overflows
        if self.lossy is not None:
            for other in others:  # an overflow in any shard skips the step
                overflows = bool(other.maximum([overflows])[0])
        shards = (self._shards[name] for name in names)
        self.session.finish_step((s.sharded_param.grad for s in shards), overflows=overflows)
        if self.lossy is not None and names:
            self.lossy.look_after_pass()
        for other in others:  # and a failure in any shard fails it
            other.maximum([0])
