"""``ShardedState``: what a script sees of an attached FSDP model."""

from __future__ import annotations

import json
from typing import Any

from gradwire.errors import ArgumentError, GradwireError
from gradwire.torch._frontends.fsdp.checkpoint import load_hops, save_hops
from gradwire.torch._frontends.fsdp.collectives import Collectives
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._session.lossy_controls import LossyControls
from gradwire.torch._session.state_dict import NotPickled, place_in_job, saved_stats, with_all_keys
from gradwire.torch._stats import Reporting, Stats


class ShardedState(Reporting, LossyControls, NotPickled):
    """The communication state of an FSDP model, as returned by ``attach``."""

    def __init__(self, collectives: Collectives) -> None:
        self._collectives = collectives
        self.options, self._counters = collectives.options, collectives.counters
        self._place = place_in_job()
        self._is_closed = False

    @property
    def error(self) -> GradwireError | None:
        """The failure that every further pass raises, or None."""
        return self._collectives.error

    def stats(self) -> Stats:
        """Return the totals of this rank; a step is a backward pass that reduced gradients."""
        sessions = self._collectives.opened
        totals = sessions[0].stats() if sessions else self._counters.read()
        totals.uses_plugin |= any(session.options.uses_plugin for session in sessions)
        order = ["device", "host", "blockwise", "plain"]
        telling = [hop.session for hop in self._collectives.hops.values()] or sessions
        routes = sorted((s.route for s in telling), key=lambda r: (order.index(r[0]), bool(r[1])))
        totals.route, totals.why_not_device = (
            routes[0] if routes else ("plain", "no rank has peers")
        )
        return totals

    def state_dict(self) -> dict[str, Any]:
        """Return statistics, the plans of "auto" and a lossy method's state; no communication.

        With a lossy spec each rank saves its own, or all use ``torch.distributed.checkpoint``.
        """
        state = {
            "version": 1,
            "spec": self.options.spec.text,
            "order": self.options.order,
            "stats": saved_stats(self._counters),
        }
        if self.options.spec.is_auto:
            state["plans"] = json.dumps(
                [s.save_choice() for s in self._collectives.sessions.values()]
            )
        state |= save_hops(list(self._collectives.hops.values()), self._place)
        return with_all_keys(state, self._place, self._place)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore it on all ranks. Raises ArgumentError for another version.

        A lossy state from another mesh is resharded, by collectives on the default process group.
        Given rank 0's state, other ranks warn and continue without residuals.
        After a change of spec, it warns and starts without residuals.
        """
        if state.get("version") != 1:
            raise ArgumentError(f"state has version {state.get('version')!r}, expected 1")
        if not self._collectives.has_begun:  # later, a pass may be under way
            plans = json.loads(state.get("plans") or "[]")
            for session, plan in zip(self._collectives.sessions.values(), plans, strict=False):
                session.resume_choice(plan)
        before = self._counters.state_dict()
        self._counters.load_state_dict(state["stats"])
        try:
            load_hops(list(self._collectives.hops.values()), self.options, state)
        except GradwireError:
            self._counters.load_state_dict(before)
            raise

    def plan(self) -> dict[str, str]:
        """Return, by parameter name, the spec that a lossy method, rule or policy now gives it.

        Where residuals are kept by node, only a node's first rank follows a policy's decisions.
        """
        plans = (lossy.means.tensors.plan() for lossy in self._lossy_states())
        return {name: spec for plan in plans for name, spec in plan.items()}

    def _lossy_states(self) -> list[LossyReducer]:
        return self._collectives.lossy_states()

    def close(self) -> None:
        """Release threads, connections and buffers. Call it on all ranks, between steps.

        The model then uses PyTorch's own collectives, and can be attached again.
        """
        self._is_closed = True
        self._collectives.close()
