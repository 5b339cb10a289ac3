"""Takes backward passes back out of the error-feedback state.

That is exact with a copy of the state, which a large model has only while its loop keeps discarding
passes. Otherwise the method has a copy if the pass was a spike or the first one (see
``_loop/spikes.py``). An ordinary pass without a copy stays: its gradient takes the place of the
mean that the loop has dropped, and the rest of the residual is untouched.
"""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Collection, Container, Iterator, Mapping

import numpy as np

from gradwire import _core
from gradwire.torch._lossy import mapped
from gradwire.torch._lossy.means import LossyMeans

#: A model of up to so many elements always has a copy, because that costs next to nothing.
_SMALL = 2**22
#: So has a vector of up to so many elements, such as a bias.
_SHORT = 2**16
#: After a discard, all tensors have copies for so many passes.
_HOLD = 100
#: These arrays follow the means, and so all ranks' gradients.
OF_MEANS = (_core.LossyArray.mean_residual, _core.LossyArray.mean_momentum)


class Backup:
    """It holds each parameter's state from before the first pass since its optimizer's step.

    All ranks must have copies of the same tensors, since they include state that ranks share.
    """

    def __init__(self, means: LossyMeans) -> None:
        self._means = means
        self._state = means.state
        self.needed_until = 0  #: the step of the method before which all tensors get copies
        is_small = means.tensors.trained_elements <= _SMALL
        self._cheap = {
            name
            for name, shape in means.tensors.shapes().items()
            if is_small or (len(shape) <= 1 and sum(shape) <= _SHORT)
        }
        self._copies = _core.LossyState(self._state.spec, 0, 1)
        self._stored: set[str] = set()  # These take memory in ``_copies``.
        self._current: set[str] = set()  # Their copies are from before the pending passes.
        self._has_spare = False
        self._began_at: dict[str, int] = {}  # the step of the first pending pass
        self._empty_at: defaultdict[str, int] = defaultdict(int)  # the last step without state
        #: What the passes that are set aside had added to the state.
        self._aside: dict[str, dict[_core.LossyArray, np.ndarray]] = defaultdict(dict)
        #: The part of the state that the running pass does not see.
        self._withheld: dict[str, dict[_core.LossyArray, np.ndarray]] = {}

    def begin_pass(self, accumulating: Collection[str]) -> None:
        self._current.intersection_update(accumulating)
        if self._has_spare and not self._current:
            self._copies.forget_tensors()
            self._stored.clear()
            self._has_spare = False

    def begin(self, name: str, accumulates: bool, needs_copy: bool, is_held: bool) -> None:
        """Call it before a pass changes the state. is_held: the loop's discards can be seen."""
        step = self._state.step
        if not accumulates:
            self._began_at[name] = step
        if not self._means.has_state or name in self._current:
            return
        if needs_copy or step < self.needed_until or (is_held and name in self._cheap):
            self._copies.copy_tensor(self._state, name)
            self._stored.add(name)
            self._current.add(name)
        elif name in self._stored:
            self._has_spare = True

    def restore(self, name: str) -> None:
        if name in self._current:
            self._state.copy_tensor(self._copies, name)

    def take_back(self, name: str, *, is_spike: bool, sets_aside: bool = False) -> None:
        """is_spike: on any rank, so that the means had it too."""
        kinds = _core.LossyArray if sets_aside and self._can_undo(name, is_spike) else ()
        changes = {kind: mapped.copy_of(self._state.array(name, kind)) for kind in kinds}
        self._undo(name, is_spike)
        if self._is_first(name):  # A dry run says nothing about the rest of the job.
            self._empty_at[name] = self._state.step
        else:
            self.needed_until = self._state.step + _HOLD
        for kind, change in changes.items():
            if change.size:
                before = self._state.array(name, kind)
                change -= before if before.size else 0
                change += self._aside[name].get(kind, 0)
                self._aside[name][kind] = change

    def withhold(self, name: str, share: float) -> None:
        """Leave only a share of a tensor's residuals and momentum for the pass that begins."""
        if not self._means.tensors.codes(name):
            return
        rest = {kind: mapped.copy_of(self._state.array(name, kind)) for kind in _core.LossyArray}
        for array in rest.values():
            array *= 1 - share
        self._withheld[name] = {kind: array for kind, array in rest.items() if array.size}
        self._means.shrink(name, share, _core.LossyArray)

    def return_withheld(self, dropped: Container[str] = ()) -> None:
        """Call it when the method has ended the pass."""
        while self._withheld:
            name, rest = self._withheld.popitem()
            if name not in dropped:
                self._add(name, rest)

    def close(self, name: str, *, puts_back: bool) -> None:
        """Drop the passes that were set aside, or let them count after all."""
        if puts_back and name in self._aside:
            self._add(name, self._aside[name])
            self._empty_at[name] = -1
        self._aside.pop(name, None)

    @contextlib.contextmanager
    def settled(self, discarded: dict[str, bool], counted: list[str]) -> Iterator[None]:
        """Take passes back, and put others back, while saving. One rank may do that alone.

        discarded: with ``is_spike`` for each.
        """
        undone = [name for name, is_spike in discarded.items() if self._can_undo(name, is_spike)]
        counted = [name for name in counted if name in self._aside]
        names = {*undone, *counted}
        now = _core.LossyState(self._state.spec, 0, 1) if names else self._state
        for name in names:
            now.copy_tensor(self._state, name)
        needed_until = self.needed_until
        try:
            if not all(map(self._is_first, discarded)):
                self.needed_until = self._state.step + _HOLD
            for name in undone:
                self._undo(name, discarded[name])
            for name in counted:
                self._add(name, self._aside[name])
            yield
        finally:
            self.needed_until = needed_until
            for name in names:
                self._state.copy_tensor(now, name)

    def load(self, saved: int) -> None:
        """Take ``needed_until``. Releases up to 0.7 saved a flag, and kept the copies for good."""
        self.needed_until = 0 if saved is True else int(saved)

    def _is_first(self, name: str) -> bool:
        """Tell whether the state was empty before the pending passes."""
        return self._began_at.get(name) == self._empty_at[name]

    def _add(self, name: str, changes: Mapping[_core.LossyArray, np.ndarray]) -> None:
        for kind, change in changes.items():
            if (array := self._state.writable_array(name, kind)).size:
                array += change

    def _can_undo(self, name: str, is_spike: bool) -> bool:
        has_copy = name in self._current or self._state.has_spike(name)
        return has_copy or is_spike or self._is_first(name)

    def _undo(self, name: str, is_spike: bool) -> None:
        if name in self._current:
            self.restore(name)
            return
        self._state.scale_spike(name, 0.0)
        if is_spike or self._is_first(name):
            self._means.shrink(name, 0.0, OF_MEANS)
