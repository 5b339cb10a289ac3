"""Hashes of the parameters, which tell whether any bit of one has changed."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Any

import torch

from gradwire import _core
from gradwire.torch._compat import values_of
from gradwire.torch._lossy.hashes import bytes_of, hash_of
from gradwire.torch._lossy.readback import Readback


class Hashes:
    """A device hashes its own tensors, and only ``changed`` waits for it."""

    def __init__(self, parameters: Mapping[str, Any]) -> None:
        self._parameters = parameters
        self._views: dict[str, tuple[int, Any]] = {}  # the address and bytes of those on the host
        self._marked: Callable[[], dict[str, Any]] = dict

    def mark(self) -> None:
        self._marked = self._begin(self._parameters)

    def unmark(self, names: Iterable[str]) -> None:
        """Let these count as changed."""
        self._marked().update(dict.fromkeys(names))

    def changed(self, names: Iterable[str], *, marks: bool = False) -> list[str]:
        """Return those that differ from their mark. marks: renew it."""
        names = list(names)
        new, old = self._begin(names)(), self._marked()
        found = [name for name in names if new[name] != old[name]]
        if marks:
            old.update(new)
        return found

    def _begin(self, names: Iterable[str]) -> Callable[[], dict[str, Any]]:
        hashes: dict[str, Any] = {}
        sums: dict[str, Any] = {}
        for name in names:
            p = self._parameters[name]
            values = p if type(p) is torch.nn.Parameter else values_of(p)
            if values.is_cpu:
                hashes[name] = _core.xxh3_64(self._view(name, values))
            else:
                sums[name] = hash_of(values)
        readback = Readback(sums)
        return cache(lambda: hashes | readback.numbers())

    def _view(self, name: str, values: torch.Tensor) -> Any:
        """A view takes longer to make than a small tensor to hash, so it is kept."""
        address, view = self._views.get(name, (None, None))
        if address != values.data_ptr():  # A script can give a parameter other memory.
            data = bytes_of(values)
            view = data.numpy()
            self._views[name] = data.data_ptr(), view  # That of a copy never matches.
        return view
