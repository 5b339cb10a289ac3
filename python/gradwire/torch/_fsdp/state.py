"""``ShardedState``: the collectives of an FSDP model, compressed or on the user's own groups."""

from __future__ import annotations

import contextlib
import json
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from gradwire.errors import ArgumentError, GradwireError
from gradwire.torch import _compat
from gradwire.torch._comm.collectives import (
    ALL_GATHER,
    ALL_REDUCE,
    EXCHANGED,
    REDUCE_SCATTER,
    Collectives,
    Tensors,
)
from gradwire.torch._comm.joining import Wishes, join, options_of
from gradwire.torch._comm.peers import Peers
from gradwire.torch._comm.rendezvous import decline
from gradwire.torch._config.options import Options, is_disabled
from gradwire.torch._config.support import check_support
from gradwire.torch._ddp.tuner import Tuner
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
        self._groups: dict[Ranks, Collectives] = {}
        self._tuner: Tuner | None = None  # of the first group
        self._has_reduced = False
        self._busy_s: defaultdict[Ranks, float] = defaultdict(float)  # in this step
        try:
            self.options = self._connect(kind, wishes, groups, check)
        except BaseException:
            self.close()
            raise
        self._must_compare_plans = self.options.spec.is_auto

    def stats(self) -> Stats:
        """Return the totals of this rank; a step is a backward pass that reduced gradients."""
        totals = self._counters.read()
        return totals if self._tuner is None else self._tuner.describe(totals)

    def state_dict(self) -> dict[str, Any]:
        """Return the spec, the statistics and the plans of "auto". No result depends on them."""
        plans = json.dumps([group.tuner.save() for group in self._groups.values()])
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
        if self._must_compare_plans:  # later, a pass may be under way
            plans = json.loads(state.get("plans", "[]"))
            for group, plan in zip(self._groups.values(), plans, strict=False):
                group.tuner.resume(plan)
        self._counters.load_state_dict(state["stats"])

    def bind(self, *, optimizer: object = None, scaler: object = None) -> None:
        """As ``HookState.bind``; lossless exchanges depend on neither."""

    def close(self) -> None:
        """Release threads, connections and buffers. Call it on all ranks, between steps.

        The model remains usable, with PyTorch's own collectives.
        """
        while self._groups:
            self._groups.popitem()[1].close()

    # --- called by the FSDP adapters, in the same order on all ranks ------------------------------

    def all_gather(
        self, output: Any, source: Any, group: Any, tensors: Tensors, owner: int, plain: Plain
    ) -> Any:
        """Start an all-gather. FSDP waits only when it needs the result, so prefetches overlap."""
        with self._route(group, source, tensors, ALL_GATHER, owner) as exchanges:
            if exchanges is None:
                return plain(output, source, group)
            sends_deltas = self.options.gather == "delta"
            finish = exchanges.all_gather(output, source, tensors, owner, sends_deltas)
        return _Work(self._failing_together()(finish))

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
        with self._route(group, source, tensors, REDUCE_SCATTER, owner) as exchanges:
            # Gloo has no PREMUL_SUM, and a script must also run with compression turned off.
            if op == dist.ReduceOp.PREMUL_SUM and (exchanges is not None or source.is_cpu):
                source.mul_(_compat.premultiplier(op))
                op = dist.ReduceOp.SUM
            if exchanges is None:
                plain(output, source, group, op)
            else:
                exchanges.reduce_scatter(output, source, tensors, _is_average(op), owner)
        self._note_reduction()

    def all_reduce(self, tensor: Any, group: Any, op: Any, tensors: Tensors, owner: int) -> None:
        with self._route(group, tensor, tensors, ALL_REDUCE, owner) as exchanges:
            if exchanges is None:
                dist.all_reduce(tensor, op, group)
            else:
                exchanges.all_reduce(tensor, tensors, _is_average(op), owner)
        self._note_reduction()

    def end_pass(self) -> None:
        """Raise unless all ranks have decoded everything, and count a step if there was one."""
        self._settle()
        # Reentrant checkpointing runs whole passes inside a node of the outer backward pass.
        if self._has_reduced and not _compat.is_in_autograd_node():
            self._has_reduced = False
            with self._failing_together():
                self._tune()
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
            if is_disabled():
                decline(group)
                continue
            try:
                options, peers = join(
                    group, wishes, f", for {kind}", check, Peers.reduces_like_gloo
                )
                self._groups[ranks] = Collectives(options, peers, self._counters)
            except ArgumentError as error:  # the ranks of the other groups must hear of it too
                refusal = refusal or error
        if refusal is not None:
            raise refusal
        if any(group.nodes.count > 1 for group in self._groups.values()):
            # HSDP shards inside a node, where coding rarely pays.
            for group in self._groups.values():
                pays = group.options.link.is_slow or group.options.spec.is_auto
                group.is_coded = group.nodes.count > 1 or pays
        if first := next(iter(self._groups.values()), None):
            self._tuner = first.tuner
            return first.options
        options = options_of(wishes)
        check(options)
        return options

    @contextlib.contextmanager
    def _route(
        self, group: Any, data: Any, tensors: Tensors, way: str, owner: int
    ) -> Iterator[Collectives | None]:
        """Choose between an exchange and a plain collective (None), and time it for "auto"."""
        ranks = _ranks_of(group)
        known = self._groups.get(ranks)
        is_codable = data.dtype in EXCHANGED and data.numel() > 0
        if self._must_compare_plans:
            self._compare_plans()
        if known is not None and known.tuner.wants_gradients and is_codable:
            route = known.options.way(known.world) if way == ALL_REDUCE else way
            known.tuner.offer((way, owner), tensors, data.detach().view(-1), route)
        is_timed = known is not None and known.tuner.is_measuring
        if known is None or not known.tuner.spec.method or not is_codable:
            known = None
            if len(ranks) > 1:
                self._counters.add_plain(data.nbytes, 0.0)
        with self._failing_together():
            began = _clock(data.device) if is_timed else 0.0
            yield known
            if is_timed:
                self._busy_s[ranks] += _clock(data.device) - began

    @contextlib.contextmanager
    def _failing_together(self) -> Iterator[None]:
        """Pass a failure in one group on to the ranks of the model's other groups."""
        if self.error is not None:
            raise self.error
        try:
            yield
        except GradwireError as error:
            self.error = error
            for group in self._groups.values():
                group.abort(error)
            raise

    def _compare_plans(self) -> None:
        """A rank that has loaded another plan would wait in other collectives."""
        self._must_compare_plans = False
        with self._failing_together():
            for group in self._groups.values():
                group.call("auto", partial(Peers.agree, lines=group.tuner.lines()))

    def _settle(self) -> None:
        with self._failing_together():
            for group in self._groups.values():
                group.settle()

    def _note_reduction(self) -> None:
        self._has_reduced = True
        if _compat.backward_pass_id() is None:  # pipeline schedules reduce after the backward pass
            self._settle()
        else:
            _compat.after_backward(self.end_pass)

    def _tune(self) -> None:
        """End the step for each group's "auto"; all of its communication counts as exposed."""
        for ranks, group in self._groups.items():
            ended, busy_s = time.monotonic(), self._busy_s.pop(ranks, 0.0)
            group.tuner.note_bucket(ended - busy_s, busy_s)
            group.end_step()


class _Work(dist.Work):  # type: ignore[misc]
    def __init__(self, finish: Callable[[], None]) -> None:
        super().__init__()
        self._finish = finish

    def wait(self, timeout: Any = None) -> bool:
        self._finish()
        return True


def _clock(device: Any) -> float:
    """The time at which the device is idle; its collectives return before they have run."""
    getattr(torch, device.type).synchronize(device)
    return time.monotonic()


def _is_average(op: Any) -> bool:
    if op not in (dist.ReduceOp.AVG, dist.ReduceOp.SUM):
        raise ArgumentError(f"cannot reduce with {op}: only sums and averages are supported")
    return bool(op == dist.ReduceOp.AVG)


def _ranks_of(group: Any) -> Ranks:
    return tuple(dist.get_process_group_ranks(group))
