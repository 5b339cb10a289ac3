"""The collectives of an FSDP model, compressed or on the user's own groups."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from gradwire.errors import ArgumentError, GradwireError
from gradwire.torch import _compat
from gradwire.torch._config.options import Arguments, Options, check_arguments
from gradwire.torch._config.support import check_support
from gradwire.torch._frontends.fsdp.lossy import LossyHop
from gradwire.torch._frontends.fsdp.overlap import InFlight, Overlap
from gradwire.torch._layout import ALL_GATHER, Layout, Operator
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._session.backlog import Backlog
from gradwire.torch._session.joining import open_session
from gradwire.torch._session.no_gain import NoGainNotice
from gradwire.torch._session.session import Session
from gradwire.torch._session.transfer import Shards
from gradwire.torch._stats import Counters

ERROR_HINT = "parameters and gradients of this step are not valid"
Ranks = tuple[int, ...]
type Group = dist.ProcessGroup
#: The uncompressed collective, which takes (output, source, group) and perhaps an operator.
type Plain = Callable[..., dist.Work | None]


class Collectives:
    """FSDP's adapters make the same calls in the same order on all ranks."""

    def __init__(
        self,
        kind: str,
        arguments: Arguments,
        groups: Iterable[Group | None],
        check: Callable[[Options], None],
    ) -> None:
        self.error: GradwireError | None = None
        self._kind = kind
        self.counters = Counters()
        self.sessions: dict[Ranks, Session] = {}
        self.opened: list[Session] = []  #: They keep their statistics after ``close``.
        self.hops: dict[Ranks, LossyHop] = {}
        self.overlap = Overlap(self.wait)
        self.detachers: list[Callable[[], object]] = []  # which must not keep the model alive
        self._has_reduced = False
        self._active: set[Ranks] = set()  # the groups that have communicated in this pass
        try:
            self.options = self._connect(arguments, groups, check)
        except BaseException:
            self.close()
            raise
        self.has_begun = False

    def lossy_states(self) -> list[LossyReducer]:
        for hop in self.hops.values():
            hop.refresh()
        return [hop.lossy for hop in self.hops.values() if hop.lossy is not None]

    def close(self) -> None:
        with contextlib.suppress(GradwireError):  # a pass may have ended with an exception
            self.overlap.finish()
        while self.detachers:
            self.detachers.pop()()
        while self.sessions:
            self.sessions.popitem()[1].close()

    def on_close(self, owner: object, undo: Callable[[Any], object]) -> None:
        alive = weakref.ref(owner)
        self.detachers.append(lambda: (held := alive()) is not None and undo(held))

    def add_hop(self, ranks: Ranks, shards: dict[str, Any], scatters: bool) -> None:
        self.hops[ranks] = LossyHop(self.sessions[ranks], shards, scatters)

    def all_gather(
        self,
        layout: Layout,
        output: torch.Tensor,
        source: torch.Tensor,
        group: Group,
        plain: Plain,
        *,
        is_async: bool = False,
    ) -> dist.Work | None:
        """Start an all-gather. FSDP waits only when it needs the result, so prefetches overlap.

        is_async: the script has a handle, for which each rank may wait at a point of its own.
        """
        session = self.session_for(group, layout, source)
        if _compat.backward_pass_id() is not None:
            self._active.add(ranks_of(group))
        if session is None:
            with self._bypassing(group, layout, source):
                return plain(output, source, group)
        own = output.view(session.world, -1)[session.rank]
        if own.data_ptr() != source.data_ptr():
            own.copy_(source)
        transfer = session.start(layout, output, is_deferred=is_async)
        return _Work(partial(self.wait, InFlight(session, transfer), is_async))

    def reduce(
        self,
        layout: Layout,
        output: torch.Tensor,
        source: torch.Tensor,
        group: Group,
        op: Operator,
        plain: Plain,
        shards: Shards | None = None,
        *,
        is_deferred: bool = False,
    ) -> InFlight | None:
        """Start a reduction in the session, or run ``plain`` uncompressed and return None."""
        session = self.session_for(group, layout, source)
        self._active.add(ranks_of(group))
        self._has_reduced = True
        # Gloo has no PREMUL_SUM, and a script must also run with compression turned off.
        if op == dist.ReduceOp.PREMUL_SUM and (session is not None or source.is_cpu):
            source.mul_(_compat.premultiplier(op))
            op = dist.ReduceOp.SUM
        if session is not None:
            transfer = session.start(
                layout,
                source,
                output,
                average=_is_average(op),
                shards=shards,
                is_deferred=is_deferred,
            )
            return InFlight(session, transfer)
        with self._bypassing(group, layout, source):
            plain(output, source, group, op)
        return None

    def wait(self, pending: InFlight | None, is_alone: bool = False) -> None:
        if pending is not None:
            with self.failing_together():
                pending.session.wait(pending.transfer, is_alone=is_alone)

    def begin_reduction(self, lossy_ranks: Ranks, names: Sequence[str]) -> Sequence[str]:
        """Return those of the names that are to take the lossy hop, if there is one."""
        with self.failing_together():
            self.overlap.advance()
            if names and (hop := self.hops.get(lossy_ranks)) is not None:
                if not hop.names.isdisjoint(names):  # a module that has run twice
                    self._commit()
                hop.begin(names := hop.coded(names))
        return names

    def end_reduction(self) -> None:
        self._has_reduced = True
        if _compat.backward_pass_id() is not None:  # pipeline schedules reduce outside of one
            _compat.after_outermost_backward(self.end_pass)

    def end_pass(self) -> None:
        """Complete the gradients, and raise unless all ranks have decoded theirs.

        It waits only for groups with which FSDP has communicated in this pass. The others need not
        be at the same point, as the replicas that accumulate other numbers of micro-batches.
        """
        if not self._has_reduced:
            return
        self._has_reduced = False
        with self.failing_together():
            self._commit()
            sessions, self._active = self._active_sessions(), set()
            for ranks, session in sessions.items():
                if ranks not in self.hops:
                    session.finish_step()
            for session in sessions.values():
                session.settle()
        self.counters.add_step()

    def _commit(self) -> None:
        self.overlap.finish()
        for hop in self.hops.values():
            if hop.has_begun and self.sessions:
                hop.commit([s for s in self._active_sessions().values() if s is not hop.session])

    def _active_sessions(self) -> dict[Ranks, Session]:
        """In the same order on all ranks."""
        return {ranks: s for ranks, s in self.sessions.items() if ranks in self._active}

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
        inside = [session for session in self.sessions.values() if not session.spans_nodes]
        for session in inside if len(inside) < len(self.sessions) else ():
            session.code_only_if_slow()
        notice, backlog = NoGainNotice(), Backlog()
        for session in self.sessions.values():
            session.share(notice, backlog)
        self.opened = list(self.sessions.values())
        if self.opened:
            return self.opened[0].options
        options = check_arguments(arguments)
        check(options)
        return options

    def _open(self, group: Group, arguments: Arguments, check: Callable[[Options], None]) -> None:
        session = self.sessions[ranks_of(group)] = open_session(
            group,
            arguments,
            f", for {self._kind}",
            check,
            counters=self.counters,
            scatters=True,
            is_optional=True,
            may_code_on_device=self._kind != "FSDP1",
        )
        session.set_error_hint(ERROR_HINT)

    def session_for(self, group: Group, layout: Layout, data: torch.Tensor) -> Session | None:
        """Return the session that compresses the data, or None if it goes uncompressed."""
        if self.error is not None:
            raise self.error
        session, self.has_begun = self.sessions.get(ranks_of(group)), True
        if session is None or layout.names:
            return session
        return session if session.codes(data, layout.operation == ALL_GATHER) else None

    @contextlib.contextmanager
    def _bypassing(self, group: Group, layout: Layout, data: torch.Tensor) -> Iterator[None]:
        session = self.sessions.get(ranks_of(group))
        counted = contextlib.nullcontext() if session is None else session.bypass(layout, data)
        with self.failing_together(), counted:
            yield

    @contextlib.contextmanager
    def failing_together(self) -> Iterator[None]:
        """Pass a failure in one group on to the ranks of the model's other groups."""
        if self.error is not None:
            raise self.error
        try:
            yield
        except GradwireError as error:
            self.error = error
            for session in self.sessions.values():
                session.abort(error)
            self.overlap.discard()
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
