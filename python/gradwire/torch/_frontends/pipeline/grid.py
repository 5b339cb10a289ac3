"""All stages of all replicas: their agreement, their private groups and their failures."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any

import torch.distributed as dist

from gradwire.errors import ArgumentError, GradwireError, TransportError
from gradwire.torch import _compat
from gradwire.torch._comm.encryption import BYPASS, would_bypass_nccl
from gradwire.torch._comm.failures import Failures, lost_peers
from gradwire.torch._comm.gloo import abort_gloo, is_intact
from gradwire.torch._comm.peers import CollectiveError, Peers
from gradwire.torch._comm.rendezvous import NewGroup, first_line


class Grid:
    def __init__(self, pipeline: Any, replicas: Any) -> None:
        """pipeline, replicas: the user's groups; the second may be None."""
        self._groups = [group for group in (pipeline, replicas) if group is not None]
        pipelines = _gather(dist.get_process_group_ranks(pipeline), replicas)
        self.ranks: list[int] = sorted(rank for ranks in pipelines for rank in ranks)
        self.replica_count = len(pipelines)
        is_grid = all(ranks == self.ranks for ranks in _gather(self.ranks, pipeline))
        if not all(_gather(is_grid and len(set(self.ranks)) == len(self.ranks), replicas)):
            raise ArgumentError(
                "replicate_group must connect the ranks that hold the same stage in different "
                f"pipelines, on every stage; here it connects the pipelines {pipelines}"
            )
        self.peers = Peers(self.subgroup(self.ranks), _compat.group_timeout(pipeline))
        if not self.peers.all_true(not would_bypass_nccl(self._groups)):
            self.peers.close()
            raise ArgumentError(BYPASS)
        self._failures = Failures(self.peers)

    @property
    def error(self) -> GradwireError | None:
        return self._failures.error

    def gather(self, value: Any) -> dict[int, Any]:
        """Return each rank's value, by global rank."""
        found = {dist.get_rank(): value}
        for group in self._groups:
            found = {rank: v for part in _gather(found, group) for rank, v in part.items()}
        return dict(sorted(found.items()))

    @staticmethod
    def subgroup(ranks: Sequence[int]) -> NewGroup:
        """Unlike ``new_group``, this involves only the given global ranks."""
        name = hashlib.sha256(repr(ranks).encode()).hexdigest()[:16]
        store = dist.PrefixStore(f"gradwire/{name}", _compat.group_store(dist.group.WORLD))
        number = store.add(f"count/{dist.get_rank()}", 1)
        own = dist.PrefixStore(str(number), store)
        return NewGroup(own, ranks.index(dist.get_rank()), len(ranks), ranks)

    def abort(self, error: BaseException, where: str) -> BaseException:
        """End the waits of the other ranks, and return what this rank should raise."""
        causes = self.peers.causes()
        if self._is_disconnection(error) or (causes and isinstance(error, TransportError)):
            error = lost_peers(where, first_line(error), causes)
            self._failures.note(error, publish=not causes)
        self._failures.abort(error, where)
        for group in self._groups:
            abort_gloo(group)
        return error

    def _is_disconnection(self, error: BaseException) -> bool:
        """Gloo raises a plain RuntimeError, and has by then closed the connection that failed."""
        if type(error) is not RuntimeError:
            return isinstance(error, CollectiveError)
        return not all(map(is_intact, self._groups))


def _gather(value: Any, group: Any) -> list[Any]:
    if group is None:
        return [value]
    values = [None] * group.size()
    dist.all_gather_object(values, value, group)
    return values
