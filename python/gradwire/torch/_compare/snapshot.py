"""Remembers the contents of the user's objects, and puts them back in place.

Copies of the objects would not do: hooks, closures and optimizers refer to the originals.
"""

from __future__ import annotations

import functools
import pickle
import random
import sys
from collections import UserDict, deque
from collections.abc import Callable, Iterator
from operator import is_
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
_ATOMS = {bool, int, float, str, bytes, type(None)}


class Saved:
    """One object's own content. This class serves lists, deques and sets."""

    def __init__(self, owner: Any) -> None:
        self.owner, self.content = owner, self._read(owner)

    def _read(self, owner: Any) -> Any:
        return list(owner)

    def is_current(self) -> bool:
        return len(self.owner) == len(self.content) and all(map(is_, self.owner, self.content))

    def restore(self) -> None:
        self.owner.clear()
        (self.owner.update if isinstance(self.owner, set) else self.owner.extend)(self.content)


class SavedItems(Saved):
    def _read(self, owner: Any) -> Any:
        return dict(owner.items())

    def is_current(self) -> bool:
        return super().is_current() and all(map(is_, self.owner.values(), self.content.values()))

    def restore(self) -> None:
        self.owner.clear()
        for key, value in self.content.items():
            self.owner[key] = value


class SavedTensor(Saved):
    """It compares values, because a write to ``.data`` leaves no other trace."""

    def _read(self, owner: Any) -> Any:
        self._data = owner.data
        return self._data.to("cpu", copy=True)

    def is_current(self) -> bool:
        now, then = self.owner.data, self.content.to(self._data.device)
        if (now.dtype, now.device) != (then.dtype, then.device):
            return False
        bits = _INTEGERS[now.element_size()] if now.is_floating_point() else None  # for NaN
        if bits:
            now, then = now.view(bits), then.view(bits)
        return bool(torch.equal(now, then))

    def restore(self) -> None:
        self.owner.data = self._data.copy_(self.content)


class SavedArray(Saved):
    def _read(self, owner: Any) -> Any:
        return owner.copy()

    def is_current(self) -> bool:
        return bool(self.owner.tobytes() == self.content.tobytes())

    def restore(self) -> None:
        self.owner[...] = self.content


class _SavedGenerator(Saved):
    def _read(self, owner: Any) -> Any:
        if isinstance(owner, torch.Generator):
            return owner.get_state().numpy()
        return getattr(owner, "bit_generator", owner).__getstate__()

    def is_current(self) -> bool:
        return pickle.dumps(self._read(self.owner)) == pickle.dumps(self.content)

    def restore(self) -> None:
        if isinstance(self.owner, torch.Generator):
            self.owner.set_state(torch.from_numpy(self.content))
        else:
            getattr(self.owner, "bit_generator", self.owner).__setstate__(self.content)


class Snapshot(dict[int, Saved]):
    """What can be reached from an object, by ``id``."""

    @classmethod
    def of(cls, root: object, *earlier: Snapshot, has_values: bool = True) -> Snapshot:
        """It shares with earlier snapshots what is still the same.

        has_values: of tensors and arrays, of which it keeps copies on the host.
        """
        snapshot = cls()
        for owner, kind in reachable(root):
            if kind and (has_values or kind not in (SavedTensor, SavedArray)):
                for other in earlier:
                    if (saved := other.get(id(owner))) and saved.is_current():
                        break
                else:
                    saved = kind(owner)
                snapshot[id(owner)] = saved
        return snapshot

    def restore(self, current: Snapshot | None = None) -> None:
        """current: a snapshot that is known to be so, which spares the comparisons."""
        for key, saved in self.items():
            if not ((current and current.get(key) is saved) or saved.is_current()):
                saved.restore()


def reachable(root: object) -> Iterator[tuple[Any, type[Saved] | None]]:
    """Yield each object once, with the class that can save its content."""
    seen: set[int] = set()
    pending: list[Any] = [root]
    while pending:
        if id(owner := pending.pop()) in seen:
            continue
        seen.add(id(owner))
        kind, parts = _handling(type(owner))  # type: ignore[arg-type, unused-ignore]
        if kind is SavedTensor and not _is_plain(owner):
            kind = None
        yield owner, kind
        for find in parts:
            if not _ATOMS.issuperset(map(type, find(owner))):  # A vocabulary is passed quickly.
                pending += find(owner)


def is_opaque(owner: object) -> bool:
    """Tell whether nothing is known of its content, as for a function or a file."""
    return _handling(type(owner)) == (None, ())  # type: ignore[arg-type]


def _is_plain(tensor: torch.Tensor) -> bool:
    if torch.nn.parameter.is_lazy(tensor) or type(tensor.data) is not torch.Tensor:
        return False
    return tensor.layout == torch.strided and not (tensor.is_meta or tensor.is_nested)


@functools.lru_cache(1024)
def _handling(kind: type) -> tuple[type[Saved] | None, tuple[Callable[[Any], Any], ...]]:
    """Return the class that saves an instance, and the functions that list its parts."""
    if issubclass(kind, torch.Tensor):
        return SavedTensor, ()
    if kind is np.ndarray:
        return SavedArray, ()
    if kind in (torch.Generator, random.Random, np.random.Generator, np.random.RandomState):
        return _SavedGenerator, ()
    # The loggers, threads and files of Python, and PyTorch's compiler, belong to the process.
    home = str(kind.__module__)
    is_shared = home.partition(".")[0] in sys.stdlib_module_names or home.startswith("torch._")
    is_open = not is_shared or issubclass(kind, torch.nn.Module | SimpleNamespace | UserDict)
    has_attributes = is_open and kind.__dictoffset__ and not issubclass(kind, type)
    parts = (lambda owner: [vars(owner)],) if has_attributes else ()
    if issubclass(kind, dict):
        return SavedItems, (dict.values, *parts)
    if issubclass(kind, list | deque | set | tuple):
        return None if issubclass(kind, tuple) else Saved, (iter, *parts)
    return None, parts
