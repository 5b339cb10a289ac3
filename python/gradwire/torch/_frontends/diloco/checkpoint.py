"""Saving and restoring one rank's inner and outer state.

torch.distributed.checkpoint keeps one rank's copy of every key and loads only the keys that a fresh
state has. So all of a rank's state lies under its own key, in a tuple, which it does not look into.
"""

from __future__ import annotations

import copy
import logging
from collections import OrderedDict
from collections.abc import Container
from typing import Any

import torch.distributed as dist

from gradwire import _core
from gradwire.errors import ArgumentError, GradwireError, UnknownNameError
from gradwire.torch import _sparse
from gradwire.torch._comm import unequal_steps
from gradwire.torch._compat import values_of
from gradwire.torch._config.rules import WITH_SPEC
from gradwire.torch._frontends.diloco.fragment import Fragment
from gradwire.torch._frontends.diloco.loads import Load
from gradwire.torch._frontends.diloco.rounds import Rounds
from gradwire.torch._frontends.diloco.start import Start
from gradwire.torch._frontends.masters.copies import assign
from gradwire.torch._loop.reducer import LossyReducer
from gradwire.torch._lossy import saving
from gradwire.torch._sparse import is_sparse
from gradwire.torch._stats import Counters

_VERSION = 1
_logger = logging.getLogger("gradwire.torch")


class _State(dict[str, Any]):
    """Tells helpers that take an optimizer's state apart what to do instead."""

    def __missing__(self, key: str) -> Any:
        raise UnknownNameError(
            f"the state of DiLoCo has no {key!r}, because all of it is specific to a rank. Do not "
            "use get_state_dict(); save optimizer.state_dict() whole, or pass the optimizer itself "
            "to torch.distributed.checkpoint"
        )

    def __reduce__(self) -> tuple[Any, ...]:
        return OrderedDict, (), None, None, iter(self.items())  # for weights_only=True


def save(rounds: Rounds, inner: Any, counters: Counters) -> dict[str, Any]:
    rounds.wait()
    if lost := next((fragment for fragment in rounds.fragments if fragment.has_failed), None):
        _logger.warning(
            "DiLoCo: rank %d saves a state without the round after step %d. Loading it continues "
            "from the global weights before that round, without residuals. The cause: %s",
            dist.get_rank(),
            lost.step,
            rounds.sites.error or "state_dict() was called during that round",
        )
    flying, written = rounds.in_flight, rounds.writes.find()
    state = {
        **_layout(rounds),
        "origin": _origin(rounds),
        "step": rounds.step,
        "round_steps": [fragment.step for fragment in rounds.fragments],
        "inner": inner.state_dict(),
        "outer": rounds.outer.state_dict(),
        "global": dict(rounds.weights),
        "local": _local(rounds),
        "in_flight": flying.index if flying else None,
        "means": dict(flying.gradients) if flying else {},
        "sent": dict(flying.sent) if flying else {},
        "starts": {n: tuple(start) for f in rounds.fragments for n, start in f.starts.items()},
        "loads": {n: tuple(load) for f in rounds.fragments for n, load in f.loads.items()},
        "first_writes": {n: w for f in rounds.fragments for n, w in f.first_writes.items()},
        "just_written": written,
        "just_loaded": {n: tuple(load) for n, load in rounds.writes.loads.find(written).items()},
        "residuals": [_save_residuals(fragment) for fragment in rounds.fragments],
        "stats": counters.state_dict(),
    }
    return _State(diloco={str(dist.get_rank()): (state,)})


def load(rounds: Rounds, inner: Any, counters: Counters, state_dict: dict[str, Any]) -> None:
    rounds.wait()
    state: dict[str, Any] = {}
    residuals: list[LossyReducer | None] = []
    problem, position = "", "a state of the inner optimizer"
    try:
        if "diloco" in state_dict:
            ((state,),) = state_dict["diloco"].values()
            _check(rounds, state)
            position = f"a state of step {state['step']}, fragment {state['in_flight']} in flight"
            if _has_origin(rounds, state):
                pairs = zip(rounds.fragments, state["residuals"], strict=True)
                residuals = [_load_residuals(fragment, parts) for fragment, parts in pairs]
        _check_groups("inner", inner, state["inner"] if state else state_dict)
    except GradwireError as error:
        problem = str(error)
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        problem = f"this is not a state of DiLoCo or of its inner optimizer ({error!r})"

    sites = rounds.sites
    with sites.guard("load_state_dict()"):
        sites.agree(["load_state_dict()"])
        difference = sites.compare([f"an error: {problem}" if problem else position])
        if difference and sites.all_true(bool(state) and not problem):
            problem = unequal_steps.explain(str(difference), "Load one site's state at all sites")
    if problem or difference:
        raise ArgumentError(f"load_state_dict(): {problem or difference}")
    with sites.guard("load_state_dict()"):
        rounds.replica.reshard()
        inner.load_state_dict(state["inner"] if state else state_dict)
        if not state:
            rounds.outer.state.clear()
            rounds.restart()
            return
        _restore(rounds, state, residuals if sites.all_true(bool(residuals)) else [])
        counters.load_state_dict(state["stats"])
        sites.agree(["the loaded weights"], rounds.weights.values())


def _restore(rounds: Rounds, state: dict[str, Any], residuals: list[LossyReducer | None]) -> None:
    """residuals: by fragment; empty unless every rank has the state that it saved itself."""
    rounds.step = state["step"]
    rounds.outer.load_state_dict(copy.deepcopy(state["outer"]))
    _copy(rounds.weights, state["global"])
    _copy(_local(rounds), state["local"])
    copies = {} if residuals else rounds.copies()  # the loaded masters match the local weights
    if not residuals:
        for fragment in rounds.fragments:  # A model that was loaded after wrapping must stay.
            fragment.take_writes({n: w.cpu() for n, w in state.get("first_writes", {}).items()})
    for name, tensors in copies.items():
        assign(tensors, rounds.weights[name])
    _restore_writes(rounds, _with_starts(state, rounds.writes.others) if residuals else {})
    for k, fragment in enumerate(rounds.fragments):
        fragment.step = state["round_steps"][k]
        fragment.lossy = residuals[k] if residuals else fragment.error_feedback()
    rounds.in_flight = None if state["in_flight"] is None else rounds.fragments[state["in_flight"]]
    if flying := rounds.in_flight:
        _copy(flying.gradients, state["means"])
        sent = state["sent"] if residuals else {name: c[0] for name, c in copies.items()}
        flying.sent = {name: sent[name].to("cpu", copy=True) for name in flying.gradients}
    if not residuals:
        rounds.sites.warn(
            "the state is from another rank, other sites, another spec or a failed round; "
            "continuing from its global weights, without residuals and unsynchronized steps"
        )


def _restore_writes(rounds: Rounds, state: dict[str, Any]) -> None:
    def loads(key: str) -> dict[str, Load]:
        return {
            name: Load(*(None if t is None else t.cpu() for t in fields))
            for name, fields in state.get(key, {}).items()
        }

    rounds.writes.resume(state.get("just_written", ()))
    rounds.writes.loads.resume(loads("just_loaded"))
    for fragment in rounds.fragments:
        own = fragment.parameters
        fragment.loads = {name: load for name, load in loads("loads").items() if name in own}
        first = state.get("first_writes", {})
        fragment.first_writes = {n: w.to("cpu", copy=True) for n, w in first.items() if n in own}
        starts = {n: Start(*fields) for n, fields in state.get("starts", {}).items() if n in own}
        fragment.starts = {name: start.to(own[name].device) for name, start in starts.items()}


def _with_starts(state: dict[str, Any], others: Container[str]) -> dict[str, Any]:
    """Releases 0.18 and 0.19 saved a kind of write, the weights after it, and then what it changed.

    The kinds are 0 for a load without effect, 1 for an edit and 2 for a load. The steps of the
    ``others``, which another optimizer holds, were listed as edits.
    """
    if "starts" in state:
        return state
    starts, loads = {}, {}
    for name, (kind, values, *rest) in state.get("replaced", {}).items():
        if kind and values is not None and not (kind == 1 and name in others):
            starts[name] = (values.to(state["global"][name].dtype),)
        if kind in (0, 2) and values is not None:
            loads[name] = values, (rest[0] if rest else values.isfinite()) if kind else None
    just = state.get("just_replaced", {}).items()
    written = [name for name, one in just if (one if isinstance(one, int) else one[0])]
    if state["step"] == 0:  # They did not look for writes then.
        written = list(state["global"])
    return {"starts": starts, "loads": loads, "just_written": written}


def _layout(rounds: Rounds) -> dict[str, Any]:
    """What a state must match to be loaded at all."""
    return {
        "version": _VERSION,
        "fragments": len(rounds.fragments),
        "outer_optimizer": type(rounds.outer).__name__,
        "shard": rounds.replica.shard(),
    }


def _origin(rounds: Rounds) -> list[str]:
    """What a state must match to be resumed exactly."""
    options = rounds.sites.options
    failed = ["after a failed round"] if any(f.has_failed for f in rounds.fragments) else []
    return [rounds.sites.place, options.spec.text, *options.rules.lines(), *failed]


def _has_origin(rounds: Rounds, state: dict[str, Any]) -> bool:
    """Earlier releases spelled some lossy specs differently, so the saved residuals tell those."""
    saved, own = state["origin"], _origin(rounds)
    if saved == own:
        return True
    lossy, parts = rounds.fragments[0].lossy, state["residuals"][0]
    if lossy is None or not parts or _without_specs(saved) != _without_specs(own):
        return False
    return _core.resumes(lossy.means.state.spec, *_core.saved_spec(parts["lossy"].cpu().numpy()))


def _without_specs(origin: list[str]) -> list[str]:
    place, _, *others = origin
    return [place, *(line.partition(WITH_SPEC)[0] for line in others)]


def _local(rounds: Rounds) -> dict[str, Any]:
    tensors = {**rounds.replica.trained, **rounds.replica.buffers()}
    return {name: t if is_sparse(t) else values_of(t) for name, t in tensors.items()}


def _check(rounds: Rounds, state: dict[str, Any]) -> None:
    for key, value in _layout(rounds).items():
        if state[key] != value:
            raise ArgumentError(f"the state has {key} {state[key]!r:.40}, this rank {value!r:.40}")
    _check_groups("outer", rounds.outer, state["outer"])
    # Releases up to 0.18 left sparse buffers out.
    local = {n: t for n, t in _local(rounds).items() if n in state["local"] or not is_sparse(t)}
    expected = {"global": rounds.weights, "local": local}
    if state["in_flight"] is not None:
        expected["means"] = expected["sent"] = rounds.fragments[state["in_flight"]].gradients
    for key, tensors in expected.items():
        ours, theirs = ({(n, t.shape) for n, t in d.items()} for d in (tensors, state[key]))
        if ours != theirs:
            raise ArgumentError(f"the state and the model differ in {min(ours ^ theirs)[0]!r}")


def _check_groups(which: str, optimizer: Any, state: dict[str, Any]) -> None:
    sizes = [len(group["params"]) for group in state["param_groups"]]
    if sizes != [len(group["params"]) for group in optimizer.param_groups]:
        raise ArgumentError(f"the state has other parameter groups than the {which} optimizer")


def _copy(targets: dict[str, Any], sources: dict[str, Any]) -> None:
    for name, target in targets.items():
        if not is_sparse(target):
            target.copy_(sources[name])
        elif name in sources:
            _sparse.assign(target, sources[name])


def _save_residuals(fragment: Fragment) -> dict[str, Any]:
    return saving.save(fragment.lossy.means) if fragment.lossy and not fragment.has_failed else {}


def _load_residuals(fragment: Fragment, parts: dict[str, Any]) -> LossyReducer | None:
    if lossy := fragment.error_feedback():
        saving.load(lossy.means, {key: part.cpu().numpy() for key, part in parts.items()})
    return lossy
