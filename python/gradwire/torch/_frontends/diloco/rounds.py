"""The outer loop: when each fragment's round begins and ends. At most one is in flight."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, NamedTuple

import torch

from gradwire.errors import ArgumentError
from gradwire.torch._comm.threads import Worker
from gradwire.torch._config.names import Names
from gradwire.torch._frontends.diloco.fragment import Fragment, partition
from gradwire.torch._frontends.diloco.replacements import (
    Change,
    Replacement,
    Replacements,
    shared_names,
)
from gradwire.torch._frontends.diloco.replica import Replica, lines_of
from gradwire.torch._frontends.diloco.sites import Sites
from gradwire.torch._frontends.masters.copies import Copies, assign, copies_of
from gradwire.torch._frontends.masters.undo import UndoDetector


class Schedule(NamedTuple):
    sync_every: int
    fragments: int
    delay: int

    def check(self, parameters: int) -> None:
        for name, value, least in zip(self._fields, self, (1, 1, 0), strict=True):
            if type(value) is not int or value < least:
                raise ArgumentError(f"{name} must be an integer of at least {least}, got {value!r}")
        if self.fragments > min(self.sync_every, parameters):
            raise ArgumentError(
                f"fragments={self.fragments} exceeds sync_every ({self.sync_every}) or the number "
                f"of trainable parameters ({parameters})"
            )
        if self.delay > (gap := self.sync_every // self.fragments):
            raise ArgumentError(f"delay={self.delay} exceeds sync_every // fragments ({gap})")

    def is_due(self, fragment: int, step: int) -> bool:
        return (step - (fragment + 1) * self.sync_every // self.fragments) % self.sync_every == 0


class Rounds:
    def __init__(
        self,
        replica: Replica,
        inner: Any,
        sites: Sites,
        schedule: Schedule,
        make_outer: Callable[[list[Any]], Any],
    ) -> None:
        self.replica, self.sites, self._schedule = replica, sites, schedule
        self._inner, self._undo = inner, UndoDetector(inner, replica.trained)
        self.step = 0
        self.in_flight: Fragment | None = None
        self._exchange: Future[None] | None = None
        self._worker = Worker("gradwire-diloco", holds_exit=True)
        names, parts = Names(replica.described), partition(replica.trained, schedule.fragments)
        self.fragments = [Fragment(k, part, names, sites) for k, part in enumerate(parts)]
        weights = {name: w for f in self.fragments for name, w in f.weights.items()}
        self.weights = {name: weights[name] for name in replica.trained}
        self.replacements = Replacements(replica)
        self.restart()
        self.outer = make_outer(list(self.weights.values()))
        if not isinstance(self.outer, torch.optim.Optimizer):
            raise ArgumentError(f"outer_optimizer must return an optimizer, got {self.outer!r}")
        settings = [f"outer {k} {v}" for k, v in self.outer.defaults.items() if type(v) is float]
        sites.agree([f"outer optimizer {type(self.outer).__name__}", *settings])

    def restart(self) -> None:
        """Begin at step 0 from the first site's model."""
        replica, buffers = self.replica, self.replica.buffers()
        self.sites.agree([str(self._schedule), *replica.lines(), *lines_of("buffer", buffers)])
        copies = self.copies()
        self.sites.broadcast(list({**replica.trained, **replica.frozen, **buffers}.values()))
        for tensors in copies.values():
            assign(tensors, tensors[-1])
        self.step, self.in_flight = 0, None
        for fragment in self.fragments:
            fragment.step, fragment.lossy, fragment.replaced = 0, fragment.error_feedback(), {}
            fragment.adopt_local_weights()
        self.replacements.mark()

    def copies(self) -> dict[str, Copies]:
        """The local weights: each trained parameter with the inner optimizer's masters of it."""
        return copies_of(self._inner, self.replica.trained)

    def before_step(self) -> None:
        if self._exchange is None:  # else the ranks of a site could raise in different steps
            self.sites.check()
        self.replica.check_unchanged(self._inner)
        self._adopt_loaded_weights()
        self._note_replaced_weights()
        self._undo.before_step()

    def after_step(self) -> None:
        self._undo.after_step()
        self.step += 1
        delay = self._schedule.delay
        due = next((f for f in self.fragments if self._schedule.is_due(f.index, self.step)), None)
        if due or (self.in_flight and self.step >= self.in_flight.step + delay):
            self._finish()
        if due:
            self._begin(due, "a round", overlaps=delay > 0)
        self.replacements.mark()

    def sync(self) -> None:
        kept = self._agree_on_replaced_weights()
        self._finish()
        self._adopt_loaded_weights()
        for fragment in self.fragments:
            own = {name: kept[name] for name in fragment.parameters if name in kept}
            self._start_from(fragment, own)
            if len(own) == len(fragment.parameters):
                fragment.step = self.step
            elif fragment.step < self.step or self._was_edited(fragment):
                self._begin(fragment, "sync()", overlaps=False)
                self._start_from(fragment, own)  # Momentum or a residual has moved them.
        self.replacements.mark()
        with self.sites.guard("sync()"):
            self._undo.check()
            self.sites.agree([f"the end of sync() after step {self.step}"], self.weights.values())
            others = self.replica.untrained()
            shards = [others.pop(n) for n, p in list(others.items()) if hasattr(p, "device_mesh")]
            self.sites.merge_buffers({**self.replica.buffers(), **others}, self.step)
            shards_differ = self.sites.differ(shards)
        if shards_differ:
            raise ArgumentError(
                "sync(): the sites differ in sharded parameters that are frozen or new; call "
                "close() and create a new DiLoCo, which copies them from the first site"
            )

    def wait(self) -> None:
        """Wait for the exchange in flight. If it fails, the next operation raises its error."""
        if self._exchange is not None and self._exchange.exception() is not None:
            self.in_flight = None
        self._exchange = None

    def close(self) -> None:
        self.wait()
        self._worker.close()
        self.replacements.close()
        self.sites.close()

    def _adopt_loaded_weights(self) -> None:
        """Weights that were loaded before the first step are no outer gradient."""
        if self.step == 0:
            for fragment in self.fragments:
                fragment.adopt_local_weights()

    def _note_replaced_weights(self) -> None:
        """Keep them for the next round, since the ranks do not communicate before it.

        A loop may edit its weights after every step, so only the first edit of a round is kept.
        """
        unedited = [n for f in self.fragments for n in f.parameters if n not in f.replaced]
        if not self.step or not (found := self.replacements.find(unedited, may_wait=False)):
            return
        copies = self.copies()
        for fragment in self.fragments:
            for name in found.keys() & fragment.parameters.keys():
                earlier, is_load = fragment.replaced.get(name), found[name] != Change.EDITED
                if earlier is None or (is_load and found[name] >= earlier.change):
                    values = copies[name][0].to("cpu", copy=True)
                    fragment.replaced[name] = Replacement(found[name], values)

    def _agree_on_replaced_weights(self) -> dict[str, Any]:
        """Return the weights that all sites have replaced alike since the last step."""
        self.wait()
        with self.sites.guard("sync()"):
            found = self.replacements.find(self.weights) if self.step else {}
            if not self.sites.agree([f"sync() after step {self.step}"], flag=any(found.values())):
                return {}
            least = Change.EDITED if any(found.values()) else Change.SAME  # A sample can miss some.
            own = {
                name: Replacement(max(found.get(name, least), least), copies[0])
                for name, copies in self.copies().items()
            }
            try:
                names = shared_names(self.sites, own, own)
                return {name: own[name].values.to("cpu", copy=True) for name in names}
            except ArgumentError as error:  # Nothing has changed, so it need not be final.
                refusal = error
        raise ArgumentError(f"sync(): {refusal}")

    def _start_from(self, fragment: Fragment, weights: dict[str, Any]) -> None:
        """Make these the global and the local weights."""
        copies = self.copies() if weights else {}
        for name, values in weights.items():
            fragment.replaced.pop(name, None)
            fragment.weights[name].copy_(values)
            assign(copies[name], values)

    def _was_edited(self, fragment: Fragment) -> bool:
        """Tell whether the sites differ although no step has followed the fragment's round."""
        with self.sites.guard("sync()"):
            return self.sites.differ(fragment.parameters.values())

    def _begin(self, fragment: Fragment, what: str, *, overlaps: bool) -> None:
        where = f"{what} after step {self.step}"
        with self.sites.guard(where):
            self._undo.check()
            fragment.begin(self.step, self.copies(), overlaps=overlaps)
        if overlaps:
            self._exchange = self._worker.submit(fragment.exchange, where)
            self.in_flight = fragment
        else:
            fragment.exchange(where)
            self.in_flight = fragment
            self._finish()

    def _finish(self) -> None:
        self.wait()
        with self.sites.guard(f"the outer step after step {self.step}"):
            fragment, self.in_flight = self.in_flight, None
            if fragment is not None:
                self.replica.reshard()
                self._undo.before_round()
                fragment.finish(self.outer, self.copies())
            if fragment is self.fragments[-1]:
                self.sites.merge_buffers(self.replica.buffers(), self.step)
