"""Finds the parameters that the script has written, by hashing them around the inner steps.

A parameter that the inner optimizer does not hold is hashed around the steps of any other. If it
has none, it may be stepped by hand, between the first such gradient and the inner step's end.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

from gradwire.torch._frontends.diloco.hashes import Hashes
from gradwire.torch._frontends.diloco.loads import Loads
from gradwire.torch._frontends.diloco.replica import Replica, held_by
from gradwire.torch._loop import discovery


class Writes:
    def __init__(self, replica: Replica, inner: Any, note: Callable[[list[str]], None]) -> None:
        """note: a method, which gets the writes that precede another optimizer's step."""
        held = held_by(inner)
        self._trained, self._note = replica.trained, weakref.WeakMethod(note)
        self.others = {name: p for name, p in self._trained.items() if id(p) not in held}
        self._with_gradient: set[str] = set()  # of the others, in this step
        self._optimized: set[str] = set()  # the others whose optimizer has been seen
        self._hashes = Hashes(self._trained)
        self.loads = Loads(replica, self._trained.keys() - self.others, self._hashes)
        self._hooks = [
            p.register_post_accumulate_grad_hook(partial(_on_gradient, weakref.ref(self), name))
            for name, p in self.others.items()
        ]
        if self.others:
            self._hooks += discovery.around_all_steps(self._before_any_step, self._after_any_step)

    def close(self) -> None:
        self.loads.close()
        while self._hooks:
            self._hooks.pop().remove()

    def mark(self) -> None:
        """Take the weights as they are."""
        self._hashes.mark()
        self._with_gradient.clear()
        self.loads.clear()

    def resume(self, found: Iterable[str]) -> None:
        """found: what ``find`` returned when the state was saved."""
        self.mark()
        self._hashes.unmark(found)

    def find(self) -> list[str]:
        """Return the parameters that have changed since ``mark``."""
        return self._hashes.changed(self._trained)

    def find_before_step(self) -> list[str]:
        """The same without those that may have been stepped by hand."""
        stepped = self._with_gradient | {n for n, p in self.others.items() if p.grad is not None}
        stepped -= self._optimized
        return self._hashes.changed(name for name in self._trained if name not in stepped)

    def _stepped_by(self, optimizer: Any) -> list[str]:
        held = held_by(optimizer)
        return [n for n, p in self.others.items() if id(p) in held]

    def _before_any_step(self, optimizer: Any) -> None:
        if (names := self._stepped_by(optimizer)) and (note := self._note()) is not None:
            note(self._hashes.changed(names, marks=True))

    def _after_any_step(self, optimizer: Any) -> None:
        if names := self._stepped_by(optimizer):
            self._hashes.changed(names, marks=True)
            self._optimized.update(names)

    def on_gradient(self, name: str) -> None:
        is_first = not self._with_gradient
        self._with_gradient.add(name)
        if is_first and (note := self._note()) is not None:
            note(self._hashes.changed(self.others, marks=True))


def _on_gradient(owner: weakref.ref[Writes], name: str, _: Any) -> None:
    if (writes := owner()) is not None:
        writes.on_gradient(name)
