"""``ShardedState``: the collectives of an FSDP model, compressed or on the user's own groups."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import torch.distributed as dist

from gradwire.errors import ArgumentError, GradwireError
from gradwire.torch import _compat
from gradwire.torch._comm.layout import (
    ALL_GATHER,
    ALL_REDUCE,
    REDUCE_SCATTER,
    Layout,
    Tensors,
    dtype_name,
)
from gradwire.torch._config.options import Options
from gradwire.torch._config.support import check_support
from gradwire.torch._session.joining import Wishes, open_session, options_of
from gradwire.torch._session.plain import PlainSession
from gradwire.torch._session.session import Session
from gradwire.torch._stats import Counters, Reporting, Stats

Ranks = tuple[int, ...]
Plain = Callable[..., Any]  #: the uncompressed collective: (output, source, group[, op])


class ShardedState(Reporting):
    """The communication state of an FSDP model, as returned by ``attach``.

    ``error`` is the failure that every further pass raises, or None.
    """

    def __init__(
        self, kind: str, wishes: Wishes, groups: Iterable[Any], check: Callable[[], None]
    ) -> None:
        self.error: GradwireError | None = None
        self._counters = Counters()
        self._sessions: dict[Ranks, PlainSession] = {}
        self._first: PlainSession | None = None
        self._has_reduced = False
        try:
            self.options = self._connect(kind, wishes, groups, check)
        except BaseException:
            self.close()
            raise
        self._has_begun = False

    def stats(self) -> Stats:
        """Return the totals of this rank; a step is a backward pass that reduced gradients."""
        return self._counters.read() if self._first is None else self._first.stats()

    def state_dict(self) -> dict[str, Any]:
        """Return the spec, the statistics and the plans of "auto". No result depends on them."""
        plans = json.dumps([session.tuner.save() for session in self._sessions.values()])
        return {
            "version": 1,
            "spec": self.options.spec.text,
            "order": self.options.order,
            "stats": self._counters.state_dict(),
        } | ({"plans": plans} if self.options.spec.is_auto else {})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the statistics and plans. Raises ArgumentError for an unknown version."""
        if state.get("version") != 1:
            raise ArgumentError(f"state has version {state.get('version')!r}, expected 1")
        if not self._has_begun:  # later, a pass may be under way
            plans = json.loads(state.get("plans", "[]"))
            for session, plan in zip(self._sessions.values(), plans, strict=False):
                session.tuner.resume(plan)
        self._counters.load_state_dict(state["stats"])

    def bind(self, *, optimizer: object = None, scaler: object = None) -> None:
        """As ``HookState.bind``; lossless exchanges depend on neither."""

    def close(self) -> None:
        """Release threads, connections and buffers. Call it on all ranks, between steps.

        The model remains usable, with PyTorch's own collectives.
        """
        while self._sessions:
            self._sessions.popitem()[1].close()

    # --- called by the FSDP adapters, in the same order on all ranks ------------------------------

    def all_gather(
        self, output: Any, source: Any, group: Any, tensors: Tensors, owner: int, plain: Plain
    ) -> Any:
        """Start an all-gather. FSDP waits only when it needs the result, so prefetches overlap."""
        layout = Layout(owner, dtype_name(source.dtype), tensors, operation=ALL_GATHER)
        layout = layout._replace(sends_deltas=self.options.gather == "delta")
        with self._route(group, layout, source) as session:
            if session is None:
                return plain(output, source, group)
            own = output.view(session.world, -1)[session.rank]
            if own.data_ptr() != source.data_ptr():
                own.copy_(source)
            transfer = session.start(layout, output)
        return _Work(self._failing_together()(partial(session.wait, transfer)))

    def reduce_scatter(
        self,
        output: Any,
        source: Any,
        group: Any,
        op: Any,
        tensors: Tensors,
        owner: int,
        plain: Plain,
    ) -> None:
        layout = Layout(owner, dtype_name(source.dtype), tensors, operation=REDUCE_SCATTER)
        with self._route(group, layout, source) as session:
            # Gloo has no PREMUL_SUM, and a script must also run with compression turned off.
            if op == dist.ReduceOp.PREMUL_SUM and (session is not None or source.is_cpu):
                source.mul_(_compat.premultiplier(op))
                op = dist.ReduceOp.SUM
            if session is None:
                plain(output, source, group, op)
            else:
                session.wait(session.start(layout, source, output, average=_is_average(op)))
        self._note_reduction()

    def all_reduce(self, tensor: Any, group: Any, op: Any, tensors: Tensors, owner: int) -> None:
        layout = Layout(owner, dtype_name(tensor.dtype), tensors, operation=ALL_REDUCE)
        with self._route(group, layout, tensor) as session:
            if session is None:
                dist.all_reduce(tensor, op, group)
            else:
                session.wait(session.start(layout, tensor, average=_is_average(op)))
        self._note_reduction()

    def end_pass(self) -> None:
        """Raise unless all ranks have decoded everything, and count a step if there was one."""
        # Reentrant checkpointing runs whole passes inside a node of the outer backward pass.
        if not self._has_reduced or _compat.is_in_autograd_node():
            self._settle()
            return
        self._has_reduced = False
        with self._failing_together():
            for session in self._sessions.values():
                session.wait(session.end_step())
        self._counters.add_step()

    def _connect(
        self, kind: str, wishes: Wishes, groups: Iterable[Any], check_model: Callable[[], None]
    ) -> Options:
        refusal: ArgumentError | None = None

        def check(options: Options) -> None:
            if refusal is not None:
                raise refusal
            check_model()
            check_support(options.spec, kind, options.rules.specs())

        distinct = {_ranks_of(g): g for g in groups if g is not None and g.size() > 1}
        for ranks, group in distinct.items():
            try:
                session = self._sessions[ranks] = open_session(
                    group, wishes, f", for {kind}", check, counters=self._counters, scatters=True
                )
                session.consequence = "parameters and gradients of this step are not valid"
            except ArgumentError as error:  # the ranks of the other groups must hear of it too
                refusal = refusal or error
        if refusal is not None:
            raise refusal
        connected = [session for session in self._sessions.values() if isinstance(session, Session)]
        if any(session.peers.nodes.count > 1 for session in connected):
            # HSDP shards inside a node, where coding rarely pays.
            for session in connected:
                pays = session.options.link.is_slow or session.options.spec.is_auto
                session.buckets.is_coded = session.peers.nodes.count > 1 or pays
        self._first = next(iter(self._sessions.values()), None)
        if self._first is not None:
            return self._first.options
        options = options_of(wishes)
        check(options)
        return options

    @contextlib.contextmanager
    def _route(self, group: Any, layout: Layout, data: Any) -> Iterator[PlainSession | None]:
        """Choose between a session and the user's own collective (None)."""
        session, self._has_begun = self._sessions.get(_ranks_of(group)), True
        with self._failing_together():
            if session is None or session.codes(data):
                yield session
            else:
                with session.bypass(layout, data):
                    yield None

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
            raise

    def _settle(self) -> None:
        with self._failing_together():
            for session in self._sessions.values():
                session.settle()

    def _note_reduction(self) -> None:
        self._has_reduced = True
        if _compat.backward_pass_id() is None:  # pipeline schedules reduce after the backward pass
            self._settle()
        else:
            _compat.after_backward(self.end_pass)


class _Work(dist.Work):  # type: ignore[misc]
    def __init__(self, finish: Callable[[], None]) -> None:
        super().__init__()
        self._finish = finish

    def wait(self, timeout: Any = None) -> bool:
        self._finish()
        return True


def _is_average(op: Any) -> bool:
    if op not in (dist.ReduceOp.AVG, dist.ReduceOp.SUM):
        raise ArgumentError(f"cannot reduce with {op}: only sums and averages are supported")
    return bool(op == dist.ReduceOp.AVG)


def _ranks_of(group: Any) -> Ranks:
    return tuple(dist.get_process_group_ranks(group))
