"""The ways in: ``attach`` for a model, ``hook`` for a pair to register by hand, ``stats``.

In: a DDP or FSDP model, a spec. Out: gradients that travel compressed. Assumes: all ranks call it
alike.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from torch.nn.parallel import DistributedDataParallel

from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._config.ddp import check_supported, group_of
from gradwire.torch._config.names import Names
from gradwire.torch._config.options import Arguments, Options
from gradwire.torch._config.roles import describe
from gradwire.torch._config.rules import Parameters, Rule, unknown_parameters
from gradwire.torch._config.support import check_support
from gradwire.torch._frontends.backend.group import CompressedGroup
from gradwire.torch._frontends.ddp.state import HookState
from gradwire.torch._frontends.fsdp import attach_sharded
from gradwire.torch._frontends.fsdp.state import ShardedState
from gradwire.torch._loop.events import optimizers_in
from gradwire.torch._loop.scaling import Scaler, check_scaler
from gradwire.torch._session.joining import open_session
from gradwire.torch._stats import Stats

_states: weakref.WeakKeyDictionary[Any, weakref.ref[_Owner]] = weakref.WeakKeyDictionary()
_slots: weakref.WeakKeyDictionary[Any, _Slot] = weakref.WeakKeyDictionary()

DdpHook = Callable[[HookState, Any], Any]


class _Owner:
    """The attribute by which a model keeps its state alive. In a copy or pickle it is ``()``.

    A global reference would keep the state's sockets and threads beyond the model's collection, and
    for ever if the state refers to the model, as through ``on_step``.
    """

    def __init__(self, state: HookState | ShardedState) -> None:
        self.state = state

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, ()


def _state_of(model: Any) -> HookState | ShardedState | None:
    owner = _states[model]() if model in _states else None
    return None if owner is None else owner.state


class _Slot:
    """What DDP holds in place of a state. It cannot drop a hook, so a later state moves in here."""

    def __init__(self, state: HookState) -> None:
        self.state = state

    def reduce(self, bucket: Any) -> Any:
        return self.state.reduce(bucket)


def hook(
    spec: str,
    *,
    group: Any = None,
    order: str | None = None,
    exchange: str = "auto",
    piece_elements: int | None = None,
    timeout: float | None = None,
    rules: Sequence[Rule] | None = None,
    model: Any = None,
    threads: int | None = None,
    local_group: Any = None,
    nodes: Sequence[int | str] | None = None,
    connections: int | None = None,
    optimizer: object = None,
    scaler: Scaler | None = None,
    state: str | None = None,
) -> tuple[HookState, DdpHook]:
    """Make the pair that ``DistributedDataParallel.register_comm_hook`` takes.

    Prefer ``attach``, which also follows the model's DDP options. All ranks of the group call this
    at the same point; it connects them by a private Gloo group.

    spec: "lossless" (level 0 or 2, chosen from the measured link), "lossless(level=3)", "hhuff",
    "lossless(coder=stored)", "none" (a plain all-reduce on the user's group), "auto" or
    "auto(every=2000)" (the fastest of these, measured), "bf16" or "fp16" (a lossy cast, optionally
    followed by "+lossless" or "+auto"), or a lossy method such as "powersgd".
    "auto(method=qsgd)" uses that method only on the tensors where it saves time.
    On NVIDIA's GPUs, "lossless", "hhuff" and "auto" code on the device and use its process group,
    unless an option below asks for the host; ``Stats.route`` tells.
    "blockwise(bits=8)" and "blockwise(bits=4)" quantize on the model's device and process group.
    GRADWIRE_DISABLE=1 in the environment turns compression off.
    group: the process group that DDP uses; by default that of ``model``, else the default group.
    local_group: "auto", or the process group of this rank's node. Each node then sums its
    gradients first, which sends less between nodes; results differ from DDP's in the last bits.
    nodes: a node name or number for each rank of the job, in place of the detected ones.
    connections: TCP connections between two ranks on different nodes; None: one on a short link,
    else as many as are measured to be fastest. The result is the same.
    order: the summation order. "gloo" is bit-identical to DDP on Gloo without a hook. "rank" adds
    x0 + x1 + ... in float32, independently of backend and bucketing (see ``reference_mean``).
    None: "gloo", or "rank" with a warning if this Gloo adds differently. Lossy methods use "rank".
    exchange: "two_shot" (reduce-scatter, then all-gather), "gather_merge" (all-gather), or "auto"
    for the one that sends less. The result is the same. Nodes of several ranks take
    their own route.
    piece_elements: elements that are encoded and sent at a time; None: 1 to 4 MiB, by bandwidth.
    threads: for coding; None: the cores that this rank has to spare.
    timeout: seconds without progress after which a step fails; None: the group's time-out.
    rules: see ``attach``.
    model: the module or its DDP wrapper. Rules and lossy methods need it for parameter names.
    optimizer, scaler: for lossy methods; see ``HookState.bind``. Without an optimizer, a lossy hook
    watches all optimizers and GradScalers of the process until one is bound or it is closed.
    state: where "dgc" and "topk" run and keep their residuals, "host" or "device". None: on
    NVIDIA's GPUs, if that takes at most a tenth of their memory. "device" raises where it cannot.

    Returns (state, hook), for one model. Sparse and non-float buckets take a plain all-reduce.
    Raises ArgumentError on every rank for an invalid option, or if ranks differ in options or
    library version, and TransportError if they cannot connect.
    """
    parameters = _parameters_of(model)
    arguments = Arguments(
        spec,
        order,
        exchange,
        piece_elements,
        timeout,
        rules,
        parameters,
        threads=threads,
        local_group=local_group,
        nodes=nodes,
        connections=connections,
        state=state,
    )

    plain = _compat.uncompiled(model)
    parallel = plain if _compat.is_data_parallel(plain) else None
    group = group_of(parallel) if group is None else group

    def check(options: Options) -> None:
        if parallel is not None and not options.is_disabled:
            check_supported(
                parallel,
                has_own_hook=(earlier := _state_of(parallel)) is not None and earlier._is_closed,
            )
        optimizers_in(optimizer)
        check_scaler(scaler)
        check_support(options.spec, "DDP", options.rules.specs())
        if (options.spec.is_lossy or options.spec.is_blockwise) and model is None:
            raise ArgumentError(
                f"spec {spec!r} keeps its state by parameter name: use "
                "gradwire.torch.attach(model, spec), or pass the module as hook(spec, model=...)"
            )

    session = open_session(
        group, arguments, "", check, recovers=True, is_optional=True, may_code_on_device=True
    )
    options = session.options
    has_names = model is not None and (
        options.spec.is_lossy or options.spec.is_auto or options.spec.is_blockwise
    )
    names = Names(arguments.parameters() if has_names else ())
    made = HookState(session, names, parallel)
    made.bind(optimizer=optimizer, scaler=scaler)
    return made, gradwire_hook


def attach(
    model: Any,
    spec: str,
    rules: Sequence[Rule] | None = None,
    gather: str = "whole",
    **options: Any,
) -> HookState | ShardedState:
    """Compress the gradients of a distributed model, and with FSDP2 its parameter all-gathers.

    model: the result of DistributedDataParallel, ``replicate``, ``fully_shard`` (FSDP2) or
    FullyShardedDataParallel (FSDP1), also inside ``torch.compile``, before its first pass.
    spec, options: as for ``hook``. Sharded models take no ``group`` and no cast. FSDP2 takes
    lossy methods on a one-dimensional mesh, and between the replicas of HSDP.
    rules: ``Rule`` objects that choose the coding by parameter name, role or size. The first match
    applies; the spec covers the rest. The spec and each rule may be lossless or
    lossy. A rule that matches no parameter is an error. FSDP1, and specs that make plain
    all-reduces, take no rules.
    gather: FSDP2 only. "delta" sends the change since the last all-gather between nodes. The ranks
    of each node divide one copy of the model in host memory. It has no effect on a single node.
    replicate_group: FSDP2 only. Ranks that hold the same shards, over which gradients are averaged
    as well (the slow hop of HSDP).

    Returns the state, for statistics and checkpoints. A copy of the model has no hook.
    Raises ArgumentError for an unsupported option of the model, and as ``hook``.
    """
    plain = _compat.uncompiled(model)
    is_fsdp = not isinstance(plain, DistributedDataParallel) and _compat.is_sharded(plain)
    if not is_fsdp and not _compat.is_data_parallel(plain):
        raise ArgumentError(
            f"{type(plain).__name__} is not a distributed model; apply DistributedDataParallel, "
            "replicate, fully_shard or FullyShardedDataParallel and attach to the result"
        )
    earlier = _state_of(plain)
    if earlier is not None and not earlier._is_closed:
        raise ArgumentError("this model has a gradwire hook already; close its state first")
    state: HookState | ShardedState
    if not is_fsdp:
        if gather != "whole":
            raise ArgumentError(
                "gather: a DDP model gathers no parameters; only for FSDP2 (fully_shard)"
            )
        state, ddp_hook = hook(spec, rules=rules, model=plain, **options)
        if plain in _slots:
            _slots[plain].state = state
        elif state.options.is_disabled:
            state._observe(plain)
        else:
            _compat.register_comm_hook(plain, slot := _Slot(state), ddp_hook)
            _slots[plain] = slot
    else:
        state = attach_sharded(plain, spec, rules=rules, gather=gather, **options)
    owner = vars(plain)["_compression_state"] = _Owner(state)
    _states[plain] = weakref.ref(owner)
    return state


def stats(model: Any) -> Stats:
    """Return this rank's totals for an attached model, or a group of the "gradwire" backend.

    Raises ArgumentError for a model without a hook of gradwire.
    """
    if isinstance(model, CompressedGroup):
        return model.stats()
    if (state := _state_of(_compat.uncompiled(model))) is None:
        raise ArgumentError("this model has no hook from gradwire.torch.attach")
    return state.stats()


def _parameters_of(model: Any) -> Parameters:
    if model is None:
        return unknown_parameters
    plain = _compat.uncompiled(model)
    return partial(describe, plain.module if isinstance(plain, DistributedDataParallel) else plain)


# DDP wants a second parameter named `bucket`, and annotations that are its own types or none.
def gradwire_hook(state, bucket):  # type: ignore[no-untyped-def]
    return state.reduce(bucket)
