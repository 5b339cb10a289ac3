"""The outer loop: when each fragment's round begins and ends. At most one is in flight."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from concurrent.futures import Future
from typing import Any, NamedTuple

import torch

from gradwire.errors import ArgumentError
from gradwire.torch._comm.threads import Worker
from gradwire.torch._compat import values_of
from gradwire.torch._config.names import Names
from gradwire.torch._frontends.diloco.fragment import Fragment, partition
from gradwire.torch._frontends.diloco.loads import compare_loads
from gradwire.torch._frontends.diloco.replica import Replica, lines_of
from gradwire.torch._frontends.diloco.sites import Sites
from gradwire.torch._frontends.diloco.start import Start, after_write
from gradwire.torch._frontends.diloco.writes import Writes
from gradwire.torch._frontends.masters.copies import Copies, assign, copies_of, follows_parameters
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
        self._fragment_of = {name: f for f in self.fragments for name in f.parameters}
        self._before_writes: dict[str, Start | None] = {}  # in case the step undoes them
        self.writes = Writes(replica, inner, self._note)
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
            fragment.step, fragment.lossy = 0, fragment.error_feedback()
            fragment.starts, fragment.loads = {}, {}
        self._begin_with(replica.trained)
        self._mark()

    def copies(self, names: Iterable[str] | None = None) -> dict[str, Copies]:
        """The local weights: each trained parameter with the inner optimizer's masters of it."""
        trained = self.replica.trained
        return copies_of(self._inner, trained if names is None else {n: trained[n] for n in names})

    def before_step(self) -> None:
        if self._exchange is None:  # else the ranks of a site could raise in different steps
            self.sites.check()
        self.replica.check_unchanged(self._inner)
        self._check_order_of_loading()
        written = self.writes.find_before_step()
        for name, load in self.writes.loads.find(written).items():
            fragment = self._fragment_of[name]
            if load.changed is not None:  # It replaces the round's earlier steps and writes.
                fragment.starts.pop(name, None)
            if load.changed is not None or fragment.loads.get(name, load).changed is None:
                fragment.loads[name] = load
        self._note(written)
        self._undo.before_step()

    def after_step(self) -> None:
        self._undo.after_step()
        self._forget_undone_writes()
        self.step += 1
        delay = self._schedule.delay
        due = next((f for f in self.fragments if self._schedule.is_due(f.index, self.step)), None)
        if due or (self.in_flight and self.step >= self.in_flight.step + delay):
            self._finish()
        if due:
            self._begin(due, "a round", overlaps=delay > 0)
        self._mark()

    def sync(self) -> None:
        kept = self._agree_on_written_weights()
        self._finish(kept)
        for fragment in self.fragments:
            if own := [name for name in fragment.parameters if name in kept]:
                with self.sites.guard("sync()"):
                    self.replica.reshard()
                    fragment.keep(own, self.copies(own), f"sync() after step {self.step}")
            if len(own) == len(fragment.parameters):
                fragment.step = self.step
            elif fragment.step < self.step:
                self._begin(fragment, "sync()", overlaps=False, kept=kept)
        self._mark()
        with self.sites.guard("sync()"):
            self._undo.check()
            self.sites.agree([f"the end of sync() after step {self.step}"], self.weights.values())
            others = self.replica.untrained()
            shards = {n: others.pop(n) for n, p in [*others.items()] if hasattr(p, "device_mesh")}
            self.sites.merge_buffers({**self.replica.buffers(), **others}, self.step)
            self.sites.merge_shards(shards, self.step)

    def wait(self) -> None:
        """Wait for the exchange in flight. If it fails, the next operation raises its error."""
        if self._exchange is not None and self._exchange.exception() is not None:
            self.in_flight = None
        self._exchange = None

    def close(self) -> None:
        self.wait()
        self._worker.close()
        self.writes.close()
        self.sites.close()

    def _check_order_of_loading(self) -> None:
        """A state sets the weights too, so another model after it would make the order matter."""
        if not (loads := self.writes.loads).resumed:
            return
        with self.sites.guard("the first step after load_state_dict()"):
            is_undone = self.sites.agree(["resuming"], flag=loads.has_undone_resume())
        if is_undone:
            raise ArgumentError(
                "the model was loaded after DiLoCo's state, and differs from the weights in that "
                "state. To resume, load the model first. To continue from other weights, call "
                "sync() before you load them"
            )

    def _begin_with(self, names: Iterable[str]) -> None:
        """Take these parameters for the initial weights, which must be equal at all sites."""
        with torch.inference_mode(False), torch.no_grad():
            for name in names:
                self.weights[name].copy_(values_of(self.replica.trained[name]))
                self._fragment_of[name].starts.pop(name, None)
                self._fragment_of[name].first_writes.pop(name, None)

    def _note(self, written: Collection[str]) -> None:
        """Keep writes for the next round, since the ranks do not communicate before it."""
        if not written:
            return
        with torch.inference_mode(False), torch.no_grad():
            for name, copies in self.copies(written).items():
                starts, weight = self._fragment_of[name].starts, self.weights[name]
                if self.step == 0:  # There are no steps to keep apart, and masters may yet come.
                    starts[name] = after_write(None, copies[-1], weight.dtype)
                    self._fragment_of[name].first_writes[name] = starts[name].values
                    continue
                if len(copies) == 1 and not follows_parameters(self._inner):
                    self._before_writes.setdefault(name, starts.get(name))
                starts[name] = after_write(starts.get(name), copies[0], weight.dtype)

    def _forget_undone_writes(self) -> None:
        """A step overwrites a parameter that was written without its master."""
        for name, copies in self.copies(self._before_writes).items():
            starts, start = self._fragment_of[name].starts, self._before_writes.pop(name)
            if len(copies) > 1 and start is None:
                del starts[name]
            elif len(copies) > 1 and start is not None:
                starts[name] = start

    def _mark(self) -> None:
        """Take the weights as they are."""
        self.writes.mark()
        lasts = {
            n: s.last for f in self.fragments for n, s in f.starts.items() if s.last is not None
        }
        for name, copies in self.copies(lasts).items():
            lasts[name].copy_(copies[0])

    def _agree_on_written_weights(self) -> set[str]:
        """Return the parameters that take the sites' mean, since no step has followed a write."""
        self.wait()
        self._check_order_of_loading()
        with self.sites.guard("sync()"):
            written = self.writes.find()
            is_written = self.sites.agree([f"sync() after step {self.step}"], flag=bool(written))
            if self.step == 0:
                self._begin_with(written)
            if self.step == 0 or not is_written:
                return set()
            try:
                trained = self.replica.trained
                compare_loads(self.sites, trained, self.writes.loads.find(written), trained)
            except ArgumentError as error:  # Nothing has changed, so it need not be final.
                refusal = error
            else:  # The sites' mean also suits a parameter that already had the written values.
                differing = self.sites.differing(self.replica.trained)
                kept = self.sites.anywhere(self.weights, written)
                return {*kept, *self.weights.keys() - differing}
        raise ArgumentError(f"sync(): {refusal}")

    def _begin(
        self, fragment: Fragment, what: str, *, overlaps: bool, kept: Collection[str] = ()
    ) -> None:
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
            self._finish(kept)

    def _finish(self, kept: Collection[str] = ()) -> None:
        self.wait()
        with self.sites.guard(f"the outer step after step {self.step}"):
            fragment, self.in_flight = self.in_flight, None
            if fragment is not None:
                self.replica.reshard()
                self._undo.before_round()
                fragment.finish(self.outer, self.copies(), kept)
            if fragment is self.fragments[-1]:
                self.sites.merge_buffers(self.replica.buffers(), self.step)
