"""Lets logical ranks take turns with one model, each with its own copy of what passes change."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Iterator, Sequence

import torch

from gradwire.torch._compare.replica import Replica
from gradwire.torch._compare.snapshot import Saved, SavedItems, SavedTensor, Snapshot


class Turns:
    """Rank 0 comes last in a step, so that the model is its own between steps."""

    def __init__(self, replicas: Sequence[Replica], ranks: int, original: Snapshot) -> None:
        """original: it saves a second copy of the weights that never change."""
        self._replicas, self._first = replicas, replicas[0]
        self._root = self._first.model, self._first.weights
        self._current = original
        self._own = [Snapshot() for _ in range(ranks)]

    def snapshot(self) -> Snapshot:
        """Return what the model holds now."""
        return Snapshot.of(self._root, self._current)

    def begin_step(self) -> None:
        """Give all ranks what the optimizers have done, and rank 0's buffers, as DDP does."""
        model = self._first.model
        for replica in self._replicas[1:]:
            for module, first in zip(replica.model.modules(), model.modules(), strict=True):
                for name, buffer in first.named_buffers(recurse=False, remove_duplicate=False):
                    setattr(module, name, buffer.clone())
        if len(self._replicas) > 1:
            return
        before, after = self._current, self.snapshot()
        buffers = {*map(id, model.buffers()), *(id(module._buffers) for module in model.modules())}
        changed = [key for key, saved in after.items() if saved is not before.get(key)]
        # A rank's view of a weight or a buffer would bring back that tensor's old values.
        tensors = {id(t): t for t in (*self._first.weights.values(), *model.buffers())}
        memory = {_memory(after.get(key)) for key in tensors} - {None}
        for rank, last in enumerate(self._own):
            own = dict(last or after)
            own |= {k: self._followed(own.get(k), before.get(k), after[k]) for k in changed}
            own |= {key: after[key] for key in buffers & after.keys()}
            self._own[rank] = Snapshot(
                (k, saved)
                for k, saved in own.items()
                if k in tensors or _memory(saved) not in memory
            )
        self._current = after

    @contextlib.contextmanager
    def of(self, rank: int) -> Iterator[Replica]:
        if len(self._replicas) > 1:
            yield self._replicas[rank]
            return
        self._own[rank].restore(self._current)
        yield self._first
        self._current = self._own[rank] = Snapshot.of(self._root, self._current, self._own[rank])

    def _followed(self, own: Saved | None, before: Saved | None, after: Saved) -> Saved:
        """Return a rank's content after a change that has been made to rank 0's."""
        if own is None or before is None or own is before or own is after:
            return after
        own, old, new = copy.copy(own), before.content, after.content
        if isinstance(own, SavedItems):
            kept = {
                key: value for key, value in own.content.items() if key in new or key not in old
            }
            own.content = kept | {k: v for k, v in new.items() if k not in old or v is not old[k]}
        elif isinstance(own.owner, torch.Tensor) and own.owner.requires_grad:
            own.content = new + (own.content - old)
        else:
            return after
        return own


def _memory(saved: Saved | None) -> int | None:
    return saved.owner.untyped_storage().data_ptr() if isinstance(saved, SavedTensor) else None
