"""A lossy method on the last hop of FSDP2's gradients: between replicas, or else to the owners."""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, cast

from gradwire.torch import _compat
from gradwire.torch._config.names import Names
from gradwire.torch._loop import discovery
from gradwire.torch._session.session import Session

if TYPE_CHECKING:
    from torch.distributed.tensor import DTensor


class LossyHop:
    def __init__(self, session: Session, shards: Mapping[str, Any], scatters: bool) -> None:
        """shards: FSDP2's record of each parameter, by name. scatters: there are no replicas."""
        self.session, self.scatters = session, scatters
        self._shards = weakref.WeakValueDictionary(shards)  # they refer to the model
        self.parameters = self._current()
        #: Of this rank's shards, with their padding.
        self.shapes = {name: tuple(s.padded_sharded_param_size) for name, s in shards.items()}
        self.names: set[str] = set()  #: that have been sent in this pass
        trained = {n: shape for n, shape in self.shapes.items() if self.parameters[n].requires_grad}
        self.lossy = session.track(Names.from_mapping(self.parameters), trained, scatters)
        if self.lossy is not None:
            discovery.subscribe(self.lossy)

    def refresh(self) -> None:
        """``load_state_dict`` and ``to_empty`` replace a model's parameters."""
        self.parameters |= self._current()
        if self.lossy is not None:
            self.lossy.follow_parameters(self.parameters)

    def _current(self) -> dict[str, DTensor]:
        shards = self._shards.items()
        return {name: cast("DTensor", _compat.fsdp2_parameter(shard)) for name, shard in shards}

    def begin(self, names: Iterable[str]) -> None:
        """Call it before FSDP2 touches the gradients of these names."""
        if not self.names and self.lossy is not None and not self.scatters:
            self.refresh()
            self.lossy.note_accumulation()
        self.names.update(names)

    def commit(self, others: Iterable[Session]) -> None:
        """End the pass once its transfers have ended. others: the model's other sessions."""
        names, self.names = self.names, set()
        if self.lossy is not None:
            for other in others:  # an overflow in any shard skips the step
                self.lossy.overflows = bool(other.maximum([self.lossy.overflows])[0])
        shards = (self._shards[name] for name in names)
        self.session.finish_step(shard.sharded_param.grad for shard in shards)
        for other in others:  # and a failure in any shard fails it
            other.maximum([0])
