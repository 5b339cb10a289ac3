"""What the model's ``load_state_dict`` has set, which must be the same at all sites."""

from __future__ import annotations

import weakref
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import torch

from gradwire.errors import ArgumentError
from gradwire.torch._compat import values_of
from gradwire.torch._frontends.diloco.hashes import Hashes
from gradwire.torch._frontends.diloco.replica import Replica
from gradwire.torch._frontends.diloco.sites import Sites, digest


class Load(NamedTuple):
    values: Any  #: on the host
    #: The mask of the elements that it has changed. None if there are none, or if the parameter
    #: was also written between the same two steps, so that the load may only have restored it.
    changed: Any = None


class Loads:
    """The loads since the last step."""

    def __init__(self, replica: Replica, names: Collection[str], hashes: Hashes) -> None:
        self._trained, self._hashes = replica.trained, hashes
        self._before: dict[str, Any] = {}  # the values before the first load, unless written
        self._last: dict[str, Load] = {}
        self.resumed: dict[str, str] = {}  #: digests of the weights that a state has just set
        self._hooks = [
            module.register_load_state_dict_pre_hook(_LoadHook(self, own))
            for module, own in replica.owners(names)
        ]

    def close(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def clear(self) -> None:
        self._before, self._last, self.resumed = {}, {}, {}

    def resume(self, found: Mapping[str, Load]) -> None:
        """found: what ``find`` returned when the state was saved."""
        self._last = dict(found)
        self.resumed = {name: digest(p) for name, p in self._trained.items()}

    def has_undone_resume(self) -> bool:
        return any(digest(self._trained[name]) != self.resumed[name] for name in self._before)

    def before_load(self, name: str, source: Any) -> None:
        own = values_of(self._trained[name])
        if name not in self._before:
            is_written = self._hashes.changed([name])
            self._before[name] = None if is_written else own.to("cpu", copy=True)
        if not torch.is_tensor(source) or source.is_meta or values_of(source).shape != own.shape:
            return  # PyTorch refuses it, or the module converts it.
        values, before = values_of(source).to("cpu", own.dtype, copy=True), self._before[name]
        if before is None:
            self._last.setdefault(name, Load(values))
        else:
            changed = values != before
            self._last[name] = Load(values, changed if changed.any() else None)

    def find(self, written: Collection[str]) -> dict[str, Load]:
        """written: the parameters that have changed since the last step."""
        found = {}
        for name, load in self._last.items():
            if torch.equal(values_of(self._trained[name]).cpu(), load.values):
                found[name] = load
            elif name in written:
                found[name] = Load(load.values)
        return found


def compare_loads(
    sites: Sites, trained: Mapping[str, Any], loads: Mapping[str, Load], present: Mapping[str, Any]
) -> list[str]:
    """Return the parameters that a load has changed at any site. All ranks call it, inside guard.

    Raises ArgumentError on all, unless every site has the same in the changed elements.
    present: the values of a site that has not loaded them, but may have got them by a broadcast.
    """
    loaded = sites.anywhere(trained, [n for n, load in loads.items() if load.changed is not None])
    if not loaded:
        return []
    others = (present.keys() & loaded) - loads.keys()
    loads = {
        **loads,
        **{n: Load(values_of(present[n]).to("cpu", trained[n].dtype)) for n in others},
    }
    lacking = sites.anywhere(loaded, set(loaded) - loads.keys())
    for name in lacking or sites.differing({name: loads[name].values for name in loaded}):
        if lacking or not sites.agree_in(*loads[name]):
            raise ArgumentError(
                f"the sites have loaded different values of parameter {name!r}, or only some "
                "have loaded it. Load the same weights at all sites, or each site's DiLoCo state"
            )
    return loaded


class _LoadHook:
    def __init__(self, owner: Loads, names: dict[str, str]) -> None:
        self._owner, self._names = weakref.ref(owner), names

    def __call__(self, _: Any, state_dict: Mapping[str, Any], prefix: str, *__: Any) -> None:
        if (owner := self._owner()) is not None:
            for key, name in self._names.items():
                if prefix + key in state_dict:
                    owner.before_load(name, state_dict[prefix + key])

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy of the model gets a hook without effect, which loads without gradwire."""
        return getattr, ("", "format")
