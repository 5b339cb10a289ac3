"""Notices weights that the script has replaced between two steps.

The jump to such weights is no outer gradient. If all sites have made it, they become the global
weights. If ``load_state_dict`` has given the sites different weights, no result would be right.
Any other edit counts as the progress of its site.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Iterable, Mapping
from enum import IntEnum
from typing import Any, NamedTuple

import torch

from gradwire.errors import ArgumentError
from gradwire.torch._compat import values_of, version_counter
from gradwire.torch._frontends.diloco.replica import Replica
from gradwire.torch._frontends.diloco.sites import Sites
from gradwire.torch._sampling import Sampler


class Change(IntEnum):
    SAME = 0  #: as after a load that has restored the site's own weights
    EDITED = 1
    LOADED = 2


class Replacement(NamedTuple):
    change: int  #: a ``Change``
    values: torch.Tensor


def shared_names(sites: Sites, names: Iterable[str], own: Mapping[str, Replacement]) -> list[str]:
    """Return the parameters that all sites have replaced alike. All ranks call it, inside guard.

    Raises ArgumentError on all ranks if they have loaded different weights.
    """
    found = {name: own.get(name) for name in names}
    changes = sites.maximum([one.change if one else Change.SAME for one in found.values()])
    differences = sites.which_differ([one.values if one else None for one in found.values()])
    shared = []
    for name, change, differs in zip(found, changes, differences, strict=True):
        if differs and change == Change.LOADED:
            raise ArgumentError(
                f"the sites have loaded different values of parameter {name!r}, or only some have "
                "loaded it. Load the same weights at all sites, or each site's DiLoCo state"
            )
        if change and not differs:
            shared.append(name)
    return shared


class Replacements:
    """Compares a sample of each trained parameter with what the last step or round has left."""

    def __init__(self, replica: Replica) -> None:
        self._parameters = {n: p for n, p in replica.trained.items() if values_of(p).numel()}
        self._sample = Sampler()
        self._samples: dict[str, torch.Tensor] = {}
        self._versions: dict[str, int] = {}
        self._loaded: set[str] = set()
        self._resumed: dict[str, int] = {}
        self._trained = replica.trained
        self._hooks = [
            module.register_load_state_dict_post_hook(_LoadHook(self, names))
            for module, names in replica.owners()
        ]

    def close(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def mark(self, resumed: Mapping[str, int] | None = None) -> None:
        """Take the weights as they are. resumed: what ``find`` returned when they were saved."""
        self._samples = {name: self._sample(values_of(p)) for name, p in self._parameters.items()}
        self._versions = {name: version_counter(p) for name, p in self._trained.items()}
        self._loaded, self._resumed = set(), dict(resumed or {})

    def note_load(self, names: Iterable[str]) -> None:
        self._loaded.update(filter(self._was_written, names))

    def find(self, edits: Iterable[str], *, may_wait: bool = True) -> dict[str, int]:
        """Return the ``Change`` of the parameters that may have been replaced since ``mark``.

        edits: in which to look for other changes than loads. may_wait: for a device, even where
        PyTorch has seen no write.
        """
        found = dict(self._resumed)
        if self._loaded:  # A sample can miss a change, so the whole load counts.
            change = Change.LOADED if any(map(self._has_changed, self._loaded)) else Change.SAME
            found |= {name: max(int(change), found.get(name, 0)) for name in self._loaded}
        for name in edits:
            is_due = may_wait or self._trained[name].is_cpu or self._was_written(name)
            if is_due and name not in found and self._has_changed(name):
                found[name] = int(Change.EDITED)
        return found

    def _was_written(self, name: str) -> bool:
        return version_counter(self._trained[name]) != self._versions[name]

    def _has_changed(self, name: str) -> bool:
        if (old := self._samples.get(name)) is None:
            return False
        return not torch.equal(self._sample(values_of(self._trained[name])).to(old), old)


class _LoadHook:
    def __init__(self, owner: Replacements, names: list[str]) -> None:
        self._owner, self._names = weakref.ref(owner), names

    def __call__(self, *_: Any) -> None:
        if (owner := self._owner()) is not None:
            owner.note_load(self._names)

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of the model gets a hook without effect, which loads without gradwire."""
        return getattr, (logging.NullHandler, "emit")
