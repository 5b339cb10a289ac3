"""``ShardedState``: the collectives of an FSDP model, compressed or on the user's own groups."""

from __future__ import annotations

import contextlib
import json
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, TypeAlias

import torch
import torch.distributed as dist

from gradwire.errors import ArgumentError, GradwireError
from gradwire.torch import _compat
from gradwire.torch._config.options import Arguments, Options, check_arguments
from gradwire.torch._config.rules import unknown_parameters
from gradwire.torch._config.support import check_support
from gradwire.torch._frontends.fsdp.checkpoint import load_hops, save_hops
from gradwire.torch._frontends.fsdp.lossy import LossyHop
from gradwire.torch._frontends.fsdp.overlap import InFlight, Overlap
from gradwire.torch._frontends.fsdp.released import Released
from gradwire.torch._layout import Layout, Operator
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._session.joining import open_session
from gradwire.torch._session.lossy_controls import LossyControls
from gradwire.torch._session.session import Session
from gradwire.torch._stats import Counters, Reporting, Stats

Ranks = tuple[int, ...]
Group: TypeAlias = dist.ProcessGroup
#: The uncompressed collective, which takes (output, source, group) and perhaps an operator.
Plain: TypeAlias = Callable[..., "dist.Work | None"]


class ShardedState(Reporting, LossyControls, Released):
    """The communication state of an FSDP model, as returned by ``attach``.

    ``error`` is the failure that every further pass raises, or None.
    """

    def __init__(
        self,
        kind: str,
        arguments: Arguments,
        groups: Iterable[Group | None],
        check: Callable[[Options], None],
    ) -> None:
        self.error: GradwireError | None = None
        self._kind = kind
        # Keeping the function that lists the parameters would keep the model alive.
        self._arguments = arguments._replace(parameters=unknown_parameters)
        self._counters = Counters()
        self._sessions: dict[Ranks, Session] = {}
        self._first: Session | None = None
        self._hops: dict[Ranks, LossyHop] = {}
        self._overlap = Overlap(self._wait)
        self._detachers: list[Callable[[], object]] = []  # which must not keep the model alive
        self._is_closed = False
        self._has_reduced = False
        self._active: set[Ranks] = set()  # the groups that have communicated in this pass
        try:
            self.options = self._connect(arguments, groups, check)
        except BaseException:
            self.close()
            raise
        self._has_begun = False

    def stats(self) -> Stats:
        """Return the totals of this rank; a step is a backward pass that reduced gradients."""
        return self._counters.read() if self._first is None else self._first.stats()

    def state_dict(self) -> dict[str, Any]:
        """Return statistics, the plans of "auto" and a lossy method's state; no communication.

        With a lossy spec each rank saves its own, or all use ``torch.distributed.checkpoint``.
        """
        state = {
            "version": 1,
            "spec": self.options.spec.text,
            "order": self.options.order,
            "stats": self._counters.state_dict(),
        }
        if self.options.spec.is_auto:
            state["plans"] = json.dumps([s.save_choice() for s in self._sessions.values()])
        return state | save_hops(list(self._hops.values()))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore it on all ranks. Raises ArgumentError for another version or lossy spec.

        A lossy state from another mesh is resharded, by collectives on the default process group.
        """
        if state.get("version") != 1:
            raise ArgumentError(f"state has version {state.get('version')!r}, expected 1")
        if not self._has_begun:  # later, a pass may be under way
            plans = json.loads(state.get("plans", "[]"))
            for session, plan in zip(self._sessions.values(), plans, strict=False):
                session.resume_choice(plan)
        before = self._counters.state_dict()
        self._counters.load_state_dict(state["stats"])
        try:
            load_hops(list(self._hops.values()), self.options, state)
        except GradwireError:
            self._counters.load_state_dict(before)
            raise

    def plan(self) -> dict[str, str]:
        """Return, by parameter name, the spec that a lossy method, rule or policy now gives it."""
        return {k: v for lossy in self._lossy_states() for k, v in lossy.means.plan().items()}

    def _lossy_states(self) -> list[LossyReducer]:
        for hop in self._hops.values():
            hop.refresh()
        return [hop.lossy for hop in self._hops.values() if hop.lossy is not None]

    def close(self) -> None:
        """Release threads, connections and buffers. Call it on all ranks, between steps.

        The model then uses PyTorch's own collectives, and can be attached again.
        """
        self._is_closed = True
        with contextlib.suppress(GradwireError):  # a pass may have ended with an exception
            self._overlap.finish()
        while self._detachers:
            self._detachers.pop()()
        while self._sessions:
            self._sessions.popitem()[1].close()

    # --- called by the FSDP adapters, in the same order on all ranks ------------------------------

    def _on_close(self, owner: object, undo: Callable[[Any], object]) -> None:
        alive = weakref.ref(owner)
        self._detachers.append(lambda: (held := alive()) is not None and undo(held))

    def _add_hop(self, ranks: Ranks, shards: dict[str, Any], scatters: bool) -> None:
        self._hops[ranks] = LossyHop(self._sessions[ranks], shards, scatters)

    def _all_gather(
        self, layout: Layout, output: torch.Tensor, source: torch.Tensor, group: Group, plain: Plain
    ) -> dist.Work | None:
        """Start an all-gather. FSDP waits only when it needs the result, so prefetches overlap."""
        session = self._session_for(group, layout, source)
        if _compat.backward_pass_id() is not None:
            self._active.add(ranks_of(group))
        if session is None:
            with self._bypassing(group, layout, source):
                return plain(output, source, group)
        own = output.view(session.world, -1)[session.rank]
        if own.data_ptr() != source.data_ptr():
            own.copy_(source)
        return _Work(partial(self._wait, InFlight(session, session.start(layout, output))))

    def _reduce(
        self,
        layout: Layout,
        output: torch.Tensor,
        source: torch.Tensor,
        group: Group,
        op: Operator,
        plain: Plain,
    ) -> InFlight | None:
        """Start a reduction in the session, or run ``plain`` uncompressed and return None."""
        session = self._session_for(group, layout, source)
        self._active.add(ranks_of(group))
        self._has_reduced = True
        # Gloo has no PREMUL_SUM, and a script must also run with compression turned off.
        if op == dist.ReduceOp.PREMUL_SUM and (session is not None or source.is_cpu):
            source.mul_(_compat.premultiplier(op))
            op = dist.ReduceOp.SUM
        if session is not None:
            return InFlight(session, session.start(layout, source, output, average=_is_average(op)))
        with self._bypassing(group, layout, source):
            plain(output, source, group, op)
        return None

    def _wait(self, pending: InFlight | None) -> None:
        if pending is not None:
            with self._failing_together():
                pending.session.wait(pending.transfer)

    def _begin_reduction(self, lossy_ranks: Ranks, names: Sequence[str]) -> None:
        """names: that are about to take the lossy hop, if there is one."""
        with self._failing_together():
            self._overlap.advance()
            if names and (hop := self._hops.get(lossy_ranks)) is not None:
                if not hop.names.isdisjoint(names):  # a module that has run twice
                    self._commit()
                hop.begin(names)

    def _end_reduction(self) -> None:
        self._has_reduced = True
        if _compat.backward_pass_id() is not None:  # pipeline schedules reduce outside of one
            _compat.after_outermost_backward(self._end_pass)

    def _end_pass(self) -> None:
        """Complete the gradients, and raise unless all ranks have decoded theirs.

        It waits only for groups with which FSDP has communicated in this pass. The others need not
        be at the same point, as the replicas that accumulate other numbers of micro-batches.
        """
        if not self._has_reduced:
            return
        self._has_reduced = False
        with self._failing_together():
            self._commit()
            sessions, self._active = self._active_sessions(), set()
            for ranks, session in sessions.items():
                if ranks not in self._hops:
                    session.finish_step()
            for session in sessions.values():
                session.settle()
        self._counters.add_step()

    def _commit(self) -> None:
        self._overlap.finish()
        for hop in self._hops.values():
            if hop.names and self._sessions:
                hop.commit([s for s in self._active_sessions().values() if s is not hop.session])

    def _active_sessions(self) -> dict[Ranks, Session]:
        """In the same order on all ranks."""
        return {ranks: s for ranks, s in self._sessions.items() if ranks in self._active}

    def _connect(
        self,
        arguments: Arguments,
        groups: Iterable[Group | None],
        check_model: Callable[[Options], None],
    ) -> Options:
        refusal: ArgumentError | None = None

        def check(options: Options) -> None:
            if refusal is not None:
                raise refusal
            check_model(options)
            check_support(options.spec, self._kind, options.rules.specs())

        distinct = {ranks_of(g): g for g in groups if g is not None and g.size() > 1}
        for group in distinct.values():
            try:
                self._open(group, arguments, check)
            except ArgumentError as error:  # the ranks of the other groups must hear of it too
                refusal = refusal or error
        if refusal is not None:
            raise refusal
        # HSDP shards inside a node, where coding rarely pays.
        inside = [session for session in self._sessions.values() if not session.spans_nodes]
        for session in inside if len(inside) < len(self._sessions) else ():
            session.code_only_if_slow()
        self._first = next(iter(self._sessions.values()), None)
        if self._first is not None:
            return self._first.options
        options = check_arguments(arguments)
        check(options)
        return options

    def _open(
        self, group: Group, arguments: Arguments, check: Callable[[Options], None]
    ) -> Session:
        session = self._sessions[ranks_of(group)] = open_session(
            group, arguments, f", for {self._kind}", check, counters=self._counters, scatters=True
        )
        session.set_error_hint("parameters and gradients of this step are not valid")
        return session

    def _session_for(self, group: Group, layout: Layout, data: torch.Tensor) -> Session | None:
        """Return the session that compresses the data, or None if it goes uncompressed."""
        if self.error is not None:
            raise self.error
        session, self._has_begun = self._sessions.get(ranks_of(group)), True
        return session if session is not None and (layout.names or session.codes(data)) else None

    @contextlib.contextmanager
    def _bypassing(self, group: Group, layout: Layout, data: torch.Tensor) -> Iterator[None]:
        session = self._sessions.get(ranks_of(group))
        counted = contextlib.nullcontext() if session is None else session.bypass(layout, data)
        with self._failing_together(), counted:
            yield

    @contextlib.contextmanager
    def _failing_together(self) -> Iterator[None]:
        """Pass a failure in one group on to the ranks of the model's other groups."""
        if self.error is not None:
            raise self.error
        try:
            yield
        except GradwireError as error:
            self.error = error
            for session in self._sessions.values():
                session.abort(error)
            self._overlap.discard()
            raise


class _Work(dist.Work):  # type: ignore[misc]
    def __init__(self, finish: Callable[[], None]) -> None:
        super().__init__()
        self._finish = finish

    def wait(self, timeout: object = None) -> bool:
        self._finish()
        return True


def _is_average(op: Operator) -> bool:
    if op not in (dist.ReduceOp.AVG, dist.ReduceOp.SUM):
        raise ArgumentError(f"cannot reduce with {op}: only sums and averages are supported")
    return bool(op == dist.ReduceOp.AVG)


def ranks_of(group: Group) -> Ranks:
    return tuple(dist.get_process_group_ranks(group))
