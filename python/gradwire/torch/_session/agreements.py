"""Before a layout is first used, the ranks check that they all have the same one.

Collectives of unequal lengths would hang, or make Gloo abort the process.
"""

from __future__ import annotations

from functools import partial

from gradwire.torch._comm.agreement import DisagreementError
from gradwire.torch._layout import Layout
from gradwire.torch._lossy.facts import fingerprint
from gradwire.torch._session.context import Context
from gradwire.torch._session.supervisor import Supervisor
from gradwire.torch._session.transfer import Pending


class Agreements:
    def __init__(self, context: Context, supervisor: Supervisor) -> None:
        self._context, self._supervisor = context, supervisor
        self._agreed: set[Layout] = set()
        self._latest: Pending | None = None

    def queue(self, layout: Layout) -> None:
        """Compare on the communication thread, ahead of the jobs that follow."""
        if self._is_new(layout):
            self._latest = self._submit(layout)

    def require(self, layout: Layout) -> None:
        """Compare before returning."""
        if not self._is_new(layout):
            return
        self._context.backlog.settle_deferred()
        if self._context.options.spec.method:
            self._supervisor.wait(self._submit(layout))
        else:
            self._compare(layout)

    def await_queued(self) -> None:
        """Call this before other collectives of the private group, which must not overtake one."""
        if self._latest is not None:
            self._supervisor.watch(self._latest)
            self._latest.ended.wait()

    def forget(self, layout: Layout) -> None:
        self._agreed.discard(layout)

    def _is_new(self, layout: Layout) -> bool:
        is_new = layout not in self._agreed
        self._agreed.add(layout)
        return is_new

    def _submit(self, layout: Layout) -> Pending:
        return self._supervisor.queue(self._context.place(layout), partial(self._compare, layout))

    def _compare(self, layout: Layout) -> None:
        context, engine, peers = self._context, self._supervisor.engine, self._supervisor.peers
        engine.drain()
        plan = [] if context.lossy is None else context.lossy.means.buckets.lines(layout)
        subject = f"{context.place(layout)}: the ranks' models differ"
        subject += "" if layout.is_last is None else ", or how DDP cuts them into buckets"
        lines = [*layout.lines(), *context.tuner.lines(), *plan]
        if context.options.spec.method:  # A rank that has gone on to an exchange notices this one.
            high, low = engine.maximum(fingerprint("\n".join(lines)))
            if high == -low:
                return
        if (difference := peers.compare(lines)) is not None:
            cause = context.lossy.means.compare_steps(engine.maximum) if context.lossy else ""
            raise DisagreementError(cause or f"{subject}: {difference}")
        peers.take_wait_s()
