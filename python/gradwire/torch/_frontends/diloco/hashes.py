"""Hashes of the parameters, which tell whether any bit of one has changed."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import cache
from typing import Any

import torch

from gradwire import _core
from gradwire.torch._compat import values_of
from gradwire.torch._layout import memory_order
from gradwire.torch._lossy.readback import Readback

_CHUNK = 2**22  # words; it bounds the keys and the products to 32 MiB each


class Hashes:
    """A device hashes its own tensors, and only ``changed`` waits for it."""

    def __init__(self, parameters: Mapping[str, Any]) -> None:
        self._parameters = parameters
        self._views: dict[str, tuple[int, Any]] = {}  # the address and bytes of those on the host
        self._keys: dict[torch.device, torch.Tensor] = {}
        self._marked: Callable[[], dict[str, Any]] = dict

    def mark(self) -> None:
        self._marked = self._begin(self._parameters)

    def unmark(self, names: Iterable[str]) -> None:
        """Let these count as changed."""
        self._marked().update(dict.fromkeys(names))

    def changed(self, names: Iterable[str], *, marks: bool = False) -> list[str]:
        """Return those that differ from their mark. marks: renew it."""
        new, old = self._begin(names)(), self._marked()
        found = [name for name, value in new.items() if value != old[name]]
        if marks:
            old.update(new)
        return found

    def _begin(self, names: Iterable[str]) -> Callable[[], dict[str, Any]]:
        hashes: dict[str, Any] = {}
        sums: dict[tuple[str, int], torch.Tensor] = {}
        for name in names:
            p = self._parameters[name]
            values = p if type(p) is torch.nn.Parameter else values_of(p)
            if values.is_cpu:
                hashes[name] = _core.xxh3_64(self._view(name, values))
            else:
                hashes[name] = ()
                sums.update(((name, k), total) for k, total in enumerate(self._sums(values)))
        readback = Readback(sums)

        def end() -> dict[str, Any]:
            for (name, _), total in readback.numbers().items():
                hashes[name] += (total,)
            return hashes

        return cache(end)

    def _view(self, name: str, values: torch.Tensor) -> Any:
        """A view takes longer to make than a small tensor to hash, so it is kept."""
        address, view = self._views.get(name, (None, None))
        if address != values.data_ptr():  # A script can give a parameter other memory.
            data = _bytes(values)
            view = data.numpy()
            self._views[name] = data.data_ptr(), view  # That of a copy never matches.
        return view

    def _sums(self, values: torch.Tensor) -> list[torch.Tensor]:
        """Sums of 32-bit words times random keys, modulo 2^64: they miss one change in 2^33."""
        words = _bytes(values)
        if len(words) % 4 == words.storage_offset() % 4 == 0:
            words = words.view(torch.int32)
        keys, count = self._keys.get(words.device), min(len(words), _CHUNK)
        if keys is None or len(keys) < count:  # More keys begin with the same ones.
            keys = torch.empty(count, dtype=torch.int64, device="cpu")
            keys.random_(generator=torch.Generator("cpu").manual_seed(0))
            keys = self._keys[words.device] = keys.to(words.device)
        return [(chunk * keys[: len(chunk)]).sum() for chunk in words.split(_CHUNK)]


def _bytes(tensor: torch.Tensor) -> torch.Tensor:
    """In the order of the memory, so that only a tensor with holes is copied."""
    values = values_of(tensor)
    values = values.permute(memory_order(values.stride())).contiguous()
    data: torch.Tensor = values.as_strided([values.numel()], [1]).view(torch.uint8)
    return data
