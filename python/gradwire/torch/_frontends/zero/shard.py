"""One rank's part of a ``ShardedOptimizer``: its runs, and the plain optimizer that steps them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from gradwire.errors import ArgumentError
from gradwire.torch._frontends.zero.elementwise import check_elementwise
from gradwire.torch._frontends.zero.optimizer_state import (
    MASTER,
    VERSION,
    State,
    check_own,
    cut_state,
    ids_of,
)
from gradwire.torch._frontends.zero.owned import Owned, check_parameter

Group = dict[str, Any]


class Shard:
    """It never communicates, and can be copied and pickled.

    Schedulers and checkpoint utilities use ``param_groups`` and ``state`` of the ShardedOptimizer,
    here ``outer``. So both are passed to the inner optimizer before each use, and back after it.
    """

    def __init__(
        self, outer: Any, optim_class: Any, options: dict[str, Any], rank: int, world: int
    ) -> None:
        self.optim_class, self.options = optim_class, options
        self.rank, self.world = rank, world
        self.owned: list[Owned] = []
        self._steps = 0  # identifies the shards of one checkpoint
        self._run_keys: set[str] = set()  # of the state with one value per element
        if not parameters_of(outer.param_groups):
            raise ArgumentError("optimizer got an empty parameter list")
        self.check(outer.param_groups)
        self._inner = optim_class([self._own(group) for group in outer.param_groups], **options)
        outer.defaults = self._inner.defaults
        self._pass_back(outer)

    @property
    def step_count(self) -> int:
        return int(self._steps)

    @property
    def optimizer(self) -> Any:
        return self._inner

    def check(self, groups: Sequence[Group]) -> None:
        """Raise ArgumentError for new groups that cannot be sharded."""
        for k, parameter in enumerate(parameters_of(groups), len(self.owned)):
            check_parameter(k, parameter)
        for group in groups:
            self._run_keys |= check_elementwise(self.optim_class, self.options, group)

    def add(self, outer: Any, group: Group) -> list[Owned]:
        count = len(self.owned)
        self._inner.add_param_group(self._own(group))
        outer.param_groups.append(group)
        return self.owned[count:]

    def step(self, outer: Any) -> None:
        self._pass_in(outer)
        self._inner.step()
        for one in self.owned:
            if one.run.grad is not None:
                # Even without state: get_state_dict steps an optimizer whose ``state`` is empty.
                self._inner.state.setdefault(one.run, {})
        self._pass_back(outer)
        self._steps += 1

    def state_dict(self, outer: Any) -> State:
        self._pass_in(outer)
        state = self._inner.state_dict()
        runs = {i: dict(state["state"].get(i, {})) for i in range(len(self.owned))}
        for i, one in enumerate(self.owned):
            if one.has_master:
                runs[i][MASTER] = one.run.detach()
        return {
            "version": VERSION,
            "rank": self.rank,
            "world": self.world,
            "steps": self._steps,
            "parameters": [[list(one.cut.order), list(one.cut.whole)] for one in self.owned],
            "stepped": [i for i, o in enumerate(self.owned) if outer.state.get(o.parameter)],
            "state": runs,
            "param_groups": state["param_groups"],
        }

    def load(self, outer: Any, state: State) -> None:
        """Load a whole state, or one that this very rank has saved. Raises ArgumentError."""
        if missing := {"state", "param_groups"} - state.keys():
            raise ArgumentError(f"not an optimizer's state: {min(missing)!r} is missing")
        if "world" in state:
            check_own(state, self.state_dict(outer))
            runs, stepped = state["state"], set(state.get("stepped", ()))
        else:
            runs = cut_state(self.owned, state, self._run_keys)
            stepped = {i for i, values in state["state"].items() if values}
        kept = {i: _without_master(values) for i, values in runs.items()}
        kept = {i: values for i, values in kept.items() if values or i in stepped}
        try:
            self._inner.load_state_dict({"state": kept, "param_groups": state["param_groups"]})
        except ValueError as error:
            raise ArgumentError(str(error)) from error
        for i, one in zip(ids_of(state), self.owned, strict=True):
            one.reset(runs.get(i, {}).get(MASTER))
        self._pass_back(outer)
        self._steps = state.get("steps", 0)

    def _own(self, group: Group) -> Group:
        added = [Owned(parameter, self.rank, self.world) for parameter in group["params"]]
        self.owned += added
        return {**group, "params": [one.run for one in added]}

    def _pass_in(self, outer: Any) -> None:
        _copy_options(outer.param_groups, self._inner.param_groups)
        self._inner.state.clear()
        for one in self.owned:
            values = outer.state.get(one.parameter)
            # Merely reading state[parameter] leaves an empty entry, which gets no master.
            if values or (values is not None and not one.has_master):
                self._inner.state[one.run] = _without_master(values)

    def _pass_back(self, outer: Any) -> None:
        _copy_options(self._inner.param_groups, outer.param_groups)
        outer.state.clear()
        for one in self.owned:
            if (values := self._inner.state.get(one.run)) is not None:
                master = {MASTER: one.run} if one.has_master else {}
                outer.state[one.parameter] = {**values, **master}


def parameters_of(groups: Sequence[Group]) -> list[Any]:
    return [parameter for group in groups for parameter in group["params"]]


def _without_master(values: State) -> State:
    return {key: value for key, value in values.items() if key != MASTER}


def _copy_options(source: Sequence[Group], target: Sequence[Group]) -> None:
    for theirs, ours in zip(source, target, strict=True):
        ours.update({name: value for name, value in theirs.items() if name != "params"})
