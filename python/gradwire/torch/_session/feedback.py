"""Creating, switching and restoring the error-feedback states of a session."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from gradwire.errors import ArgumentError
from gradwire.torch._config.names import Names
from gradwire.torch._config.options import Options
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._lossy.means import LossyMeans
from gradwire.torch._lossy.tensors import Shapes
from gradwire.torch._session import first_rank
from gradwire.torch._session.checkpoint import (
    is_of_method,
    is_stand_in,
    load_lossy,
    loop_of,
    lossy_entries,
    node_size,
    report_change,
    restart,
    save_lossy,
    stand_in_state,
)
from gradwire.torch._session.context import Context
from gradwire.torch._session.other_nodes import has_inherited_slots, locate, needs_resharding
from gradwire.torch._session.padded import read_footer
from gradwire.torch._session.resharding import move_residuals, reshard
from gradwire.torch._session.supervisor import Supervisor
from gradwire.torch._session.tuner import Tuner

_logger = logging.getLogger("gradwire.torch")


class Feedback:
    def __init__(self, context: Context, supervisor: Supervisor | None) -> None:
        self._context, self._supervisor = context, supervisor
        self._warnings: set[str] = set()
        #: It is set if the user has left open whether the state is kept by rank or by node.
        self._new_trial: Callable[[Options], LossyReducer | None] | None = None
        #: A loaded state whose residuals move to other ranks before the next exchange.
        self._unmoved: dict[str, Any] | None = None

    def track(
        self, names: Names, shapes: Shapes | None, scatters: bool, *, prefers_nodes: bool
    ) -> LossyReducer | None:
        """Make the session's only state. See ``Session.track``."""
        context, options = self._context, self._context.options
        new = partial(_new_state, self._supervisor, self._warnings, names, shapes, scatters)
        if (lossy := new(options)) is None:
            return None
        context.lossy = lossy
        lossy.is_starting = True
        context.tuner = Tuner(options, context.rank, context.world, lossy.means.state)
        is_stated = options.is_hierarchical or not options.has_free_order
        self._new_trial = None if is_stated or shapes or lossy.means.state.spans_model else new
        if prefers_nodes:
            self._regroup(by_node=True)
        lossy.means.warn_if_ineffective()
        return lossy

    def place_state(self, place: str | None) -> None:
        """Set ``Options.state``, which empties the state."""
        self._start_anew(replace(self._context.options, state=place))

    def keep_by_node(self) -> None:
        """Let each node's ranks divide one state among them. Call it before ``track``."""
        context, supervisor = self._context, self._supervisor
        if supervisor is not None and supervisor.peers.nodes.count < context.world:
            shares = context.options.shares_residuals or not context.options.is_hierarchical
            context.options = replace(
                context.options, is_hierarchical=True, shares_residuals=shares
            )

    def new(self, names: Names) -> LossyReducer | None:
        """Make one of several states, which take turns through ``use``."""
        options = self._context.options
        return _new_state(self._supervisor, self._warnings, names, None, False, options)

    def use(self, lossy: LossyReducer | None) -> None:
        self._context.lossy = lossy

    def save(self, stats: dict[str, Any], *, has_slots: bool) -> dict[str, Any]:
        """Residuals that have not moved yet are saved as they were loaded."""
        if self._unmoved is not None:
            return lossy_entries(self._unmoved)
        return save_lossy(self._context.lossy, stats, has_slots=has_slots)

    def load(self, state: dict[str, Any], *, is_collective: bool) -> dict[str, Any]:
        """Restore a session's checkpoint, and return the statistics that belong to this rank.

        is_collective: all ranks are loading now. Otherwise this does not communicate.
        """
        earlier, self._unmoved = self._unmoved, None
        try:
            return self._load(state, is_collective)
        except ArgumentError:
            self._unmoved = earlier
            raise

    def finish_loading(self) -> None:
        """Call it on all ranks before an exchange, where they may use the user's group."""
        context, state, self._unmoved = self._context, self._unmoved, None
        if state is None:
            return
        assert context.lossy is not None
        assert self._supervisor is not None
        holders, saved = locate(context.lossy, state, self._supervisor.peers.nodes)
        is_own = has_inherited_slots(state, context.rank, context.world) and not is_stand_in(state)
        sources, needs_all = saved if is_own else {}, not _joins_slices(context.lossy, state)
        has_moved = move_residuals(holders, sources, context.group.parent, needs_all=needs_all)
        if is_own and not has_moved:
            _logger.warning(
                "the nodes have changed and some ranks have not loaded their own states, so all "
                "residuals start at zero. To keep them, save and load the state on all ranks"
            )

    def _load(self, state: dict[str, Any], is_collective: bool) -> dict[str, Any]:
        context, stats = self._context, dict(state["stats"])
        if (lossy := context.lossy) is None or not is_of_method(state, lossy.means):
            if lossy is not None:
                restart(lossy)
            report_change(context.options, state)
            return stats
        assert self._supervisor is not None
        rank, nodes = context.rank, self._supervisor.peers.nodes
        if not lossy.means.has_state:  # Then the checkpoint of any rank serves.
            # On nodes of another size, only some ranks could keep the parameters' division.
            has_same_nodes = loop_of(state).get("nodes") in (None, list(nodes.numbers))
            has_same_size = set(map(len, nodes.members)) == {node_size(state)}
            if has_same_nodes or has_same_size or not context.options.is_hierarchical:
                with contextlib.suppress(ArgumentError):
                    return self._load_own(lossy, state)
            _, owner, world = read_footer(state["lossy"])
            has_same_layout = world == context.world and has_same_nodes
            if has_same_layout and not lossy.means.is_stateless:
                # The owner keeps its warm starts, so its replicas need the same ones.
                with contextlib.suppress(ArgumentError):
                    return self._load_own(lossy, stand_in_state({owner: state}))
            restart(lossy, [state], keeps_buckets=has_same_layout)
            return stats
        by_node = None if self._new_trial else context.options.is_hierarchical
        is_alone = not is_stand_in(state) and first_rank.is_of_first_rank_alone(
            state, rank, context.world
        )
        # Ranks that lack their own states join the collective whenever others may begin it.
        may_move = is_stand_in(state) or has_inherited_slots(
            state, 0 if is_alone else rank, context.world
        )
        moves = may_move and needs_resharding(
            state,
            nodes,
            by_node,
            is_collective=is_collective,
            always=_joins_slices(lossy, state),
        )
        if moves and is_collective:
            reshard(*locate(lossy, state, nodes), context.group.parent)
        elif moves:
            restart(lossy, [state])
            self._unmoved = lossy_entries(state)
            if is_alone:
                first_rank.warn_of_lost_residuals()
        elif is_alone and not first_rank.has_same_replicas(state, nodes, by_node):
            restart(lossy, [state])
            first_rank.warn_of_lost_residuals()
        elif is_alone and rank != 0:
            self._load_own(lossy, stand_in_state({0: state}))
            first_rank.warn_of_lost_residuals()
        else:
            return self._load_own(lossy, state)
        return stats

    def _load_own(self, lossy: LossyReducer, state: dict[str, Any]) -> dict[str, Any]:
        self._regroup(by_node=node_size(state) is not None, saved=state)
        return load_lossy(lossy, state)

    def warn_of_uncoded(self, dtypes: str) -> None:
        """Say once that the lossy spec does not apply to gradients of some dtypes."""
        text = f"does not apply to {dtypes} gradients; they are sent without loss"
        if self._context.rank == 0 and text not in self._warnings:
            _logger.warning("%s %s", self._context.options.spec.text, text)
        self._warnings.add(text)

    def _regroup(self, *, by_node: bool, saved: dict[str, Any] | None = None) -> None:
        """Keep the state by node or by rank. A change empties it, so ``saved`` is tried first."""
        context, lossy = self._context, self._context.lossy
        if lossy is None or self._new_trial is None or by_node == context.options.is_hierarchical:
            return
        options = replace(context.options, is_hierarchical=by_node, shares_residuals=by_node)
        if saved is not None and (trial := self._new_trial(options)) is not None:
            load_lossy(trial, saved)
        self._start_anew(options)

    def _start_anew(self, options: Options) -> None:
        context, lossy = self._context, self._context.lossy
        assert lossy is not None
        context.options = options
        lossy.start_anew(options)
        context.tuner = Tuner(options, context.rank, context.world, lossy.means.state)


def _joins_slices(lossy: LossyReducer, state: dict[str, Any]) -> bool:
    """The kernels take whole tensors. Any rank's state gives the same answer."""
    return lossy.means.wants_device and "slices" in loop_of(state)


def _new_state(
    supervisor: Supervisor | None,
    warnings: set[str],
    names: Names,
    shapes: Shapes | None,
    scatters: bool,
    options: Options,
) -> LossyReducer | None:
    if supervisor is None or not options.spec.is_lossy:
        return None
    means = LossyMeans(options, supervisor.peers, names, shapes, scatters, warnings)
    return LossyReducer(means, names)
