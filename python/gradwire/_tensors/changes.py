"""Writing to many tensors, wholly or not at all.

All new values are prepared before the first is written: positions and values where few changed,
else a compressed copy. A write keeps what it replaces in the same form, in the memory that the new
values no longer need, so an error or an interrupt between two tensors can be undone.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradwire import _core
from gradwire._coding.packed import Packed
from gradwire._tensors.arrays import Bytes
from gradwire._tensors.targets import Target, shared_values
from gradwire.errors import GradwireError

_FEW = 8  # one in so many elements: positions and values are then less than all values


@dataclass(frozen=True)
class Change:
    """New elements of a tensor: those at some positions, or all."""

    name: str
    target: Target
    positions: NDArray[Any] | None
    values: NDArray[Any] | Packed

    def write(self, undo: list[Change]) -> None:
        """Write them, once. The change back is appended to ``undo`` beforehand."""
        target, values = self.target, self._elements()
        if self.positions is None:
            undo.append(Change(self.name, target, None, Packed(target.read(), target.dtype)))
        else:
            undo.append(Change(self.name, target, self.positions, target.take(self.positions)))
        target.write(self.positions, values)

    def write_for_good(self) -> None:
        """Write them, once, without a way back."""
        self.target.write(self.positions, self._elements())

    def _elements(self) -> NDArray[Any]:
        if isinstance(self.values, Packed):
            return self.target.elements(self.values.unpack(last=True))
        return self.values


def prepare(targets: Mapping[str, Target], new: Callable[[str], Bytes]) -> list[Change]:
    """The changes that give each target the bytes ``new(name)``, which is called once for each.

    Writes nothing. Raises ArgumentError if targets that share memory get different values.
    """
    shared = shared_values(targets, new)
    others = [name for name in targets if name not in shared]
    changes = [_change(name, targets[name], shared.pop(name)) for name in list(shared)]
    changes += [_change(name, targets[name], new(name)) for name in others]
    return [change for change in changes if change is not None]


@contextlib.contextmanager
def written(changes: list[Change]) -> Iterator[None]:
    """Write all changes and empty the list. An error, also one in the block, undoes them."""
    undo: list[Change] = []
    try:
        while changes:
            changes.pop().write(undo)
        yield
    except BaseException as error:
        lost = []
        for back in reversed(undo):
            try:
                back.write_for_good()
            except Exception:  # one that cannot be written must not keep the others from it
                lost.append(back.name)
        if lost:
            raise GradwireError(
                f"the update failed ({error!r}), and the old values of "
                f"{', '.join(map(repr, lost))} could not be written back; update again before use"
            ) from error
        raise


def changed_positions(new: Bytes, old: Bytes, width: int, most: int) -> NDArray[Any] | None:
    """The elements of ``width`` bytes whose bits differ; None if they are more than ``most``."""
    positions: NDArray[Any] = np.empty(most, np.int32 if new.size // width < 2**31 else np.int64)
    count = _core.changed_positions(new, old, width, positions)
    return None if count is None else positions[:count].copy()


def _change(name: str, target: Target, new: Bytes | None) -> Change | None:
    if new is None:
        return None
    values = target.elements(new)
    positions = changed_positions(new, target.read(), values.itemsize, values.size // _FEW)
    if positions is None:
        return Change(name, target, None, Packed(new, target.dtype))
    return Change(name, target, positions, values.take(positions)) if positions.size else None
