"""Conversion between the optimizer state of one rank and the plain optimizer's whole state.

A state tensor has either one value per element of its parameter or no dimension, like a step count.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from gradwire.errors import ArgumentError
from gradwire.torch._comm import unequal_steps
from gradwire.torch._frontends.zero.owned import Owned, unflat

State = dict[str, Any]

VERSION = 1
MASTER = "master"  # beside the optimizer's own state of a parameter
_FACTS = ("version", "world", "parameters")  # the same on all ranks, at any time


def merge_optimizer_states(states: Sequence[State]) -> State:
    """Merge the shards that the ranks of a ``ShardedOptimizer`` have saved, on the CPU.

    states: every rank's ``sharded_state_dict()``, in any order and on any devices. Returns the
    equivalent of ``state_dict()``, which loads with any world size and into the plain optimizer.
    Raises ArgumentError if a rank is missing or the shards are from different steps.
    """
    if not all("rank" in state for state in states):
        raise ArgumentError("merge_optimizer_states takes the results of sharded_state_dict()")
    ranks = sorted(states, key=lambda state: int(state["rank"]))
    world = ranks[0]["world"] if ranks else 1
    if [state["rank"] for state in ranks] != list(range(world)):
        found = ", ".join(str(state["rank"]) for state in ranks) or "none"
        raise ArgumentError(
            f"the states of ranks 0 to {world - 1} are needed, each once: got {found}"
        )
    for state in ranks:
        if state["steps"] != ranks[0]["steps"]:
            found = f"the states of ranks 0 and {state['rank']} differ in 'steps'"
            raise ArgumentError(unequal_steps.explain(found, unequal_steps.EARLIER))
        for fact in _FACTS:
            if state[fact] != ranks[0][fact]:
                raise ArgumentError(
                    f"the states of ranks 0 and {state['rank']} differ in {fact!r}: they are not "
                    "of one checkpoint"
                )
    lossy = [state["lossy"] for state in ranks if "lossy" in state]
    return whole_state(ranks[0], lambda i, k, _: [s["state"][i][k].cpu() for s in ranks], lossy)


def whole_state(
    own: State, parts_of: Callable[[int, str, Any], Sequence[Any]], lossy: list[State]
) -> State:
    """Return the state that the plain optimizer would have, and the masters beside it.

    own: the state of one rank. parts_of: gives, for the number of a parameter, a name and this
    rank's run, the runs of all ranks; what is behind the parameter's end does not count.
    lossy: the state of each rank's lossy method, if there is one.
    """
    state: State = {}
    masters: dict[int, Any] = {}
    for i, runs in own["state"].items():
        order, shape = own["parameters"][i]
        whole = {
            key: unflat(torch.cat(list(parts_of(i, key, value))), order, shape).clone()
            if is_run(value)
            else _copy_on_cpu(value)
            for key, value in runs.items()
        }
        if MASTER in whole:
            masters[i] = whole[MASTER]
            # get_state_dict keeps only "state", so the master stays there too, unless an optimizer
            # would mistake the entry for initialised state.
            if len(whole) == 1 and i not in own.get("stepped", ()):
                continue
        if whole:
            state[i] = whole
    if state and all(values.keys() == {MASTER} for values in state.values()):
        # A stateless optimizer: set_state_dict wants an entry for all parameters or for none.
        state = {i: state.get(i, {}) for i in own["state"]}
    return {
        "state": state,
        "param_groups": own["param_groups"],
        "masters": masters,
        "steps": own["steps"],
    } | ({"lossy": lossy} if lossy else {})


def cut_state(owned: Sequence[Owned], state: State, run_keys: set[str]) -> State:
    """This rank's runs of a whole state, by the parameters' places in their groups."""
    cut_keys = run_keys | {  # shapes do not tell a scalar parameter's state from a step count
        key for values in state["state"].values() for key, v in values.items() if is_run(v)
    }
    cut: State = {}
    # The optimizer itself refuses another number of parameters, when it is given what is cut here.
    for i, one in zip(ids_of(state), owned, strict=False):
        values = dict(state["state"].get(i, {}))
        if i in state.get("masters", {}):
            values[MASTER] = state["masters"][i]
        cut[i] = {
            key: _run_of(one, value, f"parameter {i}, {key!r}")
            if value is not None and (key in cut_keys or key == MASTER)
            else _copy_on_cpu(value)
            for key, value in values.items()
        }
    return {i: values for i, values in cut.items() if values}


def ids_of(state: State) -> list[Any]:
    """What a state calls the parameters, in the order of their groups."""
    return [i for group in state["param_groups"] for i in group["params"]]


def _run_of(one: Owned, value: Any, name: str) -> Any:
    if value.shape != one.parameter.shape:
        raise ArgumentError(
            f"{name}: the state has shape {tuple(value.shape)}, the parameter "
            f"{tuple(one.parameter.shape)}"
        )
    return one.cut.run(value, one.rank).clone()  # the whole need not be kept


def check_own(state: State, ours: State) -> None:
    for fact in ("rank", *_FACTS):
        if state[fact] != ours[fact]:
            what = "other parameters" if fact == "parameters" else f"{fact} {state[fact]}"
            raise ArgumentError(
                f"the state is that of {what}, not of rank {ours['rank']} of {ours['world']} with "
                "these parameters: load what merge_optimizer_states makes of all ranks' states"
            )


def is_run(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.dim() > 0


def _copy_on_cpu(value: Any) -> Any:
    """Step counts are updated in place, so sharing one would change a state that is kept."""
    return value.to("cpu", copy=True) if isinstance(value, torch.Tensor) else value
