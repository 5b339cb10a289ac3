"""``ShardedOptimizer``: every rank steps its shard of the parameters and sends it to all others.

Source: Rajbhandari et al. 2020, ZeRO, stage 1, which sends gradients and parameters uncompressed.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any, cast

import torch
import torch.distributed as dist

from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._comm.nodes import stated_members
from gradwire.torch._config.options import Arguments
from gradwire.torch._frontends.zero.optimizer_state import State, is_run, whole_state
from gradwire.torch._frontends.zero.reducer import Reducer
from gradwire.torch._frontends.zero.shard import Shard, parameters_of
from gradwire.torch._frontends.zero.uneven import UnevenInputs
from gradwire.torch._loop.discovery import stepping_scaler
from gradwire.torch._loop.scaling import Scaler, check_scaler
from gradwire.torch._stats import Counters, Reporting, Stats

_COPIED = ("max_norm", "gradient_norm", "_wishes", "_shard", "_consolidated")


class ShardedOptimizer(Reporting, torch.optim.Optimizer):  # type: ignore[misc]
    """An optimizer whose state is partitioned among the data-parallel ranks (ZeRO-1).

    It replaces both DistributedDataParallel and the optimizer: the model stays a plain module.
    ``step()`` reduce-scatters the gradients, updates this rank's shard and all-gathers the new
    parameters, compressed. With a lossless spec the result is bit-identical to the plain optimizer
    applied to ``reference_mean`` of the gradients. 16-bit parameters get float32 master weights.
    ``state`` holds this rank's flat shards.
    """

    _step_supports_amp_scaling = True  # a GradScaler then calls ``step`` on every rank
    _expected_scale: float | None = 1.0  # of clipped gradients; None once there was no GradScaler
    _uneven: UnevenInputs | None = None  # inside Join
    _lossy_state: Any = None  # of a copy, until it connects

    def __init__(
        self,
        optim_class: Any,
        params: Iterable[Any],
        *,
        spec: str = "lossless",
        group: Any = None,
        timeout: float | None = None,
        max_norm: float | None = None,
        scaler: Scaler | None = None,
        local_group: Any = None,
        nodes: Sequence[int | str] | None = None,
        connections: int | None = None,
        **options: Any,
    ) -> None:
        """Create it on all ranks; rank 0's parameters are broadcast.

        optim_class: an elementwise optimizer, such as SGD, Adam, AdamW or RMSprop.
        params, options: its arguments; ``model.named_parameters()`` is accepted too.
        spec: "lossless" with its options, "none" for plain collectives on ``group``, or a lossy
        method for the gradients; parameters always travel losslessly.
        group: the process group; by default the whole job.
        timeout: seconds after which a silent rank counts as failed; by default the group's.
        max_norm: clip the mean gradient to this 2-norm in every step.
        scaler: the ``GradScaler`` that steps it, which must learn of other ranks' overflows.
        local_group, nodes, connections: as for ``hook``.

        Raises ArgumentError on every rank for an invalid argument or when ranks differ.
        """
        self.max_norm = max_norm
        self.gradient_norm: float | None = None  #: of the last mean gradient, before clipping
        if isinstance(local_group, dist.ProcessGroup):  # which a copy could not hold
            local_group = stated_members(local_group)
        self._wishes = Arguments(
            spec,
            order="rank",
            timeout=timeout,
            local_group=local_group,
            nodes=nodes,
            connections=connections,
        )
        self._group = None if group is dist.group.WORLD else group
        self._counters, self._scaler = Counters(), scaler
        self._reducer: Reducer | None = None  # a copy connects at its first collective
        self._consolidated: State | None = None  # until the next step; empty on other ranks

        def prepare() -> None:
            check_scaler(scaler)
            if max_norm is not None:
                _check_norm(max_norm)
            try:
                torch.optim.Optimizer.__init__(self, params, {})
            except (TypeError, ValueError) as error:
                raise ArgumentError(str(error)) from error
            self._shard = Shard(self, optim_class, options, *self._place())

        self._connect(prepare).broadcast(parameters_of(self.param_groups))
        for one in self._shard.owned:
            one.reset()

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Make one step, on all ranks. The closure is called once and its result returned.

        A parameter without a gradient on any rank is skipped; if only some ranks have one, the
        others count as zeros. ``.grad`` keeps this rank's own gradient. Under a GradScaler, all
        ranks skip the step and lower their scale if any of them overflows.
        Raises ArgumentError on every rank if a gradient was edited after ``backward()`` or its
        assignment, as by ``torch.nn.utils.clip_grad_norm_``, even to no effect. All ranks may
        multiply it by the same factor, unless that is computed from a rank's own gradients.
        Raises a GradwireError on every rank when one fails; it says whether parameters changed.
        """
        # A GradScaler sets both, and deletes them only if this method returns.
        scaling = {k: self.__dict__.pop(k) for k in ("grad_scale", "found_inf") if k in vars(self)}
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        with torch.no_grad(), _compat.without_torch_functions():
            self._step(**scaling)
        self.__dict__.update(scaling.items())
        self._counters.add_step()
        self._connected().name_step(self._shard.step_count)  # the backward pass sends gradients
        return loss

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear the gradients, as any optimizer does."""
        super().zero_grad(set_to_none)
        if self._reducer is not None:
            self._reducer.edits.note_zero_grad()

    def clip_grad_norm_(self, max_norm: float, norm_type: float = 2.0) -> Any:
        """Clip the mean gradient, as ``torch.nn.utils.clip_grad_norm_`` does under DDP.

        All ranks call it between ``backward()`` and ``step()``, which reuses the reduced gradients.
        Returns the norm before clipping, as a CPU tensor that is identical on all ranks.
        """
        reducer = self._connected()
        max_norm, norm_type = float(max_norm), float(norm_type)
        if self._uneven is not None:
            self._uneven.announce("clip_grad_norm_", max_norm, norm_type)
        with torch.no_grad(), _compat.without_torch_functions():
            reducer.reduce([f"clip_grad_norm_({max_norm}, {norm_type})"], self._expected_scale)
            _check_norm(max_norm, norm_type)
            self.gradient_norm = reducer.clip(max_norm, norm_type, is_early=True)
        return torch.tensor(self.gradient_norm, device="cpu")

    def join_hook(self, **options: Any) -> UnevenInputs:
        """For ``Join([optimizer])``: a rank without data goes on stepping, with no gradients."""
        self._uneven = UnevenInputs(self, options)
        return self._uneven

    @property
    def join_device(self) -> torch.device:
        """For ``Join``."""
        device = parameters_of(self.param_groups)[0].device
        return torch.device(_compat.collective_device(self.join_process_group, device))

    @property
    def join_process_group(self) -> dist.ProcessGroup:
        """For ``Join``."""
        return cast("dist.ProcessGroup", dist.group.WORLD if self._group is None else self._group)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Add parameters, on all ranks; rank 0's values are broadcast. Raises ArgumentError."""
        if "_shard" not in vars(self):  # the base class is being constructed
            super().add_param_group(param_group)
            return
        reducer, count = self._connected(), len(self.param_groups)
        refusal = None
        try:
            super().add_param_group(param_group)
            self._shard.check(self.param_groups[count:])
            lines = self._parameter_lines()
        except (ArgumentError, TypeError, ValueError) as error:
            refusal, lines = error, [f"an error: {error}"]
        added = self.param_groups[count:]
        del self.param_groups[count:]
        reducer.agree(["add_param_group()", *lines])
        if refusal is not None:
            raise ArgumentError(f"add_param_group: {refusal}") from refusal
        reducer.broadcast(parameters_of(added))
        reducer.add(self._shard.add(self, added[0]), self._shard.optimizer)
        self._consolidated = None

    def stats(self) -> Stats:
        """Return the totals of this rank: gradients as reduce_scatter, parameters as all_gather."""
        return replace(self._counters.read(), level=self._reducer.level if self._reducer else None)

    def close(self) -> None:
        """Release threads, connections, buffers and gradient hooks. Later collectives raise."""
        if self._reducer is not None:
            self._reducer.close()

    # --- checkpoints ------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        """Return the whole state on the CPU, in the plain optimizer's format.

        All ranks call it, unless ``consolidate_state_dict`` has been called since the last step.
        Extra entries are "steps" and "masters", the float32 values of 16-bit parameters; these also
        appear as "master" in the state of each parameter that has been stepped. "lossy" holds the
        error-feedback state of all ranks.
        """
        for hook in _compat.optimizer_hooks(self, "state_dict_pre"):
            hook(self)
        state = self._gather_state(to=-1) if self._consolidated is None else self._consolidated
        if not state:
            raise ArgumentError(
                "state_dict: the state was consolidated on another rank; "
                "consolidate_state_dict(to=-1) gives it to every rank"
            )
        groups = self._shard.state_dict(self)["param_groups"]  # a scheduler may have stepped since
        state = {**state, "state": dict(state["state"]), "param_groups": groups}
        for hook in _compat.optimizer_hooks(self, "state_dict_post"):
            state = hook(self, state) or state
        return state

    def consolidate_state_dict(self, to: int = 0) -> None:
        """Gather the state so that one rank can call ``state_dict()`` alone until the next step.

        All ranks call it, as with ZeroRedundancyOptimizer. to: a rank in the group, or -1 for all.
        """
        self._consolidated = self._gather_state(to)

    def sharded_state_dict(self) -> dict[str, Any]:
        """Return this rank's shard, without communication; see ``merge_optimizer_states``."""
        lossy = self._own_lossy_state()
        return self._shard.state_dict(self) | ({"lossy": lossy} if lossy else {})

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a whole state, also a plain optimizer's, or the shard that this rank has saved.

        Every rank calls it. Raises ArgumentError for a state of other parameters, and for a shard
        of another rank or world size.
        """
        state_dict = dict(state_dict)
        for hook in _compat.optimizer_hooks(self, "load_state_dict_pre"):
            state_dict = hook(self, state_dict) or state_dict
        if self._reducer is not None and self._reducer.lossy is not None:
            self._reducer.lossy.load(state_dict.get("lossy", []))
        self._shard.load(self, state_dict)
        if self._reducer is None:
            self._lossy_state = copy.deepcopy(state_dict.get("lossy"))
        self._consolidated = None
        for hook in _compat.optimizer_hooks(self, "load_state_dict_post"):
            hook(self)

    def __deepcopy__(self, memo: dict[int, Any]) -> ShardedOptimizer:
        twin = memo[id(self)] = object.__new__(type(self))
        twin.__setstate__({**copy.deepcopy(self._copied(), memo), "_group": self._group})
        return twin

    def __getstate__(self) -> dict[str, Any]:
        if self._group is not None:
            raise ArgumentError("a process group cannot be pickled; save state_dict() instead")
        if self._shard.world > 1 and not self._consolidated:
            raise ArgumentError(
                f"a pickle of this ShardedOptimizer would hold only rank {self._shard.rank}'s "
                "shard, and could not resume the job. First call consolidate_state_dict() on every "
                "rank, with to=-1 if all ranks save; or save sharded_state_dict() on each"
            )
        return self._copied()

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(
            {"_group": None, "_scaler": None, "_counters": Counters(), "_reducer": None, **state}
        )

    def _copied(self) -> dict[str, Any]:
        lossy = None if self._consolidated else self._own_lossy_state()
        own = {name: getattr(self, name) for name in _COPIED}
        return {**super().__getstate__(), **own, "_lossy_state": lossy}

    def _own_lossy_state(self) -> Any:
        if self._reducer is not None:
            return self._reducer.lossy and self._reducer.lossy.save()
        if isinstance(saved := self._lossy_state, list):  # of all ranks
            return saved[self._shard.rank] if len(saved) == self._shard.world else None
        return saved

    def _gather_state(self, to: int) -> State:
        reducer, own = self._connected(), self._shard.state_dict(self)
        kept = [f"parameter {i} with {', '.join(runs)}" for i, runs in own["state"].items()]
        reducer.agree_to_save([f"to={to}", *kept, *self._option_lines()])
        if to not in range(-1, own["world"]):
            raise ArgumentError(f"to must be a rank below {own['world']}, or -1, got {to!r}")
        lossy = reducer.gather_lossy(keeps=to in (-1, own["rank"]))
        if to in (-1, own["rank"]):
            return whole_state(own, lambda i, _, run: reducer.gather_runs(i, run), lossy)
        for i, values in own["state"].items():
            for run in filter(is_run, values.values()):
                reducer.gather_runs(i, run)
        return {}

    # --- connecting and stepping ------------------------------------------------------------------

    def _place(self) -> tuple[int, int]:
        return dist.get_rank(self._group), dist.get_world_size(self._group)

    def _connected(self) -> Reducer:
        return self._reducer or self._connect(self._reshard)

    def _connect(self, prepare: Callable[[], None]) -> Reducer:
        def parameters() -> list[Any]:
            prepare()
            return parameters_of(self.param_groups)

        reducer = Reducer(self._group, self._wishes, parameters, self._counters)
        try:
            reducer.agree(["ShardedOptimizer()", *self._parameter_lines()])
        except BaseException:
            reducer.close()
            raise
        reducer.add(self._shard.owned, self._shard.optimizer)
        saved = (self._consolidated or {}).get("lossy") or self._lossy_state  # if this is a copy
        if saved and reducer.lossy is not None:
            reducer.lossy.load(saved)
        self._reducer, self._lossy_state = reducer, None
        return reducer

    def _reshard(self) -> None:
        """Adapt an unpickled optimizer to the rank that has loaded it."""
        old = self._shard
        if (old.rank, old.world) == self._place():
            return
        if not self._consolidated:
            raise ArgumentError(
                f"this optimizer was pickled with only the shard of rank {old.rank} of "
                f"{old.world}; call consolidate_state_dict() on every rank before pickling"
            )
        state = {**self._consolidated, "param_groups": old.state_dict(self)["param_groups"]}
        self._shard = Shard(self, old.optim_class, old.options, *self._place())
        self._shard.load(self, state)

    def _step(self, grad_scale: Any = None, found_inf: Any = None) -> None:
        reducer = self._connected()
        reducer.name_step(self._shard.step_count)
        scale = 1.0 if grad_scale is None else float(grad_scale)  # None after unscale_()
        if self._uneven is not None:
            self._uneven.announce("step", scale, None if found_inf is None else 0.0)
        scaler = "no GradScaler" if found_inf is None else f"a GradScaler with scale {scale}"
        self._expected_scale = None if found_inf is None else 1.0
        reducer.reduce(["step()", scaler, *self._option_lines()], self._expected_scale and scale)
        reducer.edits.end_step()
        self._consolidated = None
        if found_inf is not None and reducer.unscale(scale, bool(found_inf)):
            reducer.discard()
            if not (self._uneven and self._uneven.has_joined):
                _compat.report_overflow(self._scaler or stepping_scaler(self), self)
            return
        if self.max_norm is not None:
            self.gradient_norm = reducer.clip(self.max_norm)
        reducer.update("the local optimizer", lambda: self._shard.step(self))

    def _option_lines(self) -> list[str]:
        return [f"max_norm={self.max_norm}", *map(_options_text, self.param_groups)]

    def _parameter_lines(self) -> list[str]:
        lines: list[str] = []
        for g, group in enumerate(self.param_groups):
            names = group.get("param_names", [""] * len(group["params"]))
            for name, p in zip(names, group["params"], strict=True):
                called = f" {name!r}" if name else ""
                lines.append(
                    f"parameter {len(lines)}{called} of shape {tuple(p.shape)}, strides "
                    f"{tuple(p.stride())}, in {p.dtype}, group {g}"
                    f"{'' if p.requires_grad else ', frozen'}"
                )
        return lines


def _check_norm(max_norm: float, norm_type: float = 2.0) -> None:
    if not max_norm >= 0:
        raise ArgumentError(f"max_norm must not be negative, got {max_norm}")
    if not norm_type > 0:
        raise ArgumentError(f"norm_type must be positive, got {norm_type}")


def _options_text(group: dict[str, Any]) -> str:
    """The options of a group that can be compared; others may be printed with an address."""
    options = {
        name: value.tolist() if isinstance(value, torch.Tensor) else value
        for name, value in group.items()
    }
    plain = (int, float, str, tuple, type(None))
    return ", ".join(f"{k}={value}" for k, value in options.items() if isinstance(value, plain))
