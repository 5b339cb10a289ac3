"""Most uses of PyTorch's private interfaces, and the differences between its versions."""

from __future__ import annotations

import contextlib
import copy
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from gradwire.errors import ArgumentError


def has_version(needed: str) -> bool:
    """Tell whether PyTorch is at least version ``needed``, such as "2.16"."""

    def release(version: str) -> list[int]:
        return [int(number) for number in version.split(".")[:2]]

    return release(torch.__version__) >= release(needed)


def is_newer_than_tested() -> bool:
    return has_version("2.17")


def require_members(owner: object, names: str, feature: str) -> None:
    """Raise ArgumentError if a private interface has moved. Setting it would have no effect."""
    for name in names.split():
        if not hasattr(owner, name):
            raise ArgumentError(
                f"{feature} does not work with PyTorch {torch.__version__}, whose "
                f"{type(owner).__name__} has no {name}; upgrade gradwire, or use PyTorch 2.16"
            )


# --- process groups -------------------------------------------------------------------------------


def group_store(group: Any) -> Any:
    return dist.distributed_c10d._get_process_group_store(group)


def group_timeout(group: Any) -> timedelta:
    """The time-out of whichever backend the group has, or PyTorch's default."""
    for device in getattr(group, "_device_types", ()):
        with contextlib.suppress(AttributeError, RuntimeError):
            timeout: timedelta = group._get_backend(device).options._timeout
            return timeout
    return timedelta(minutes=30)


def store_host(store: dist.Store) -> str | None:
    """The host of a TCP store, also behind prefixes."""
    while isinstance(store, dist.PrefixStore):
        store = store.underlying_store
    return str(store.host) if isinstance(store, dist.TCPStore) else None


def gloo_connects_lazily() -> bool:
    """Tell whether PyTorch's Gloo groups connect only the pairs of ranks that they use."""
    value = os.environ.get("TORCH_GLOO_LAZY_INIT", "").lower()
    return value in ("1", "y", "yes", "t", "true")


def gloo_device(**place: str) -> dist.ProcessGroupGloo.Device:
    """A device that connects at once, whatever TORCH_GLOO_LAZY_INIT says."""
    return dist.ProcessGroupGloo.create_device(**place, lazy_init=False)


def gloo_backend(
    store: dist.Store,
    rank: int,
    size: int,
    timeout: timedelta,
    devices: Sequence[dist.ProcessGroupGloo.Device],
    threads: int,
) -> dist.ProcessGroupGloo:
    """threads: for collectives; sends and receives need none."""
    options = dist.ProcessGroupGloo._Options()
    options._timeout, options._devices, options._threads = timeout, list(devices), threads
    return dist.ProcessGroupGloo(store, rank, size, options)


def set_backend_timeout(backend: Any, timeout: timedelta) -> None:
    # Versions that have neither method cannot change a group's time-out either.
    for name in ("_set_default_timeout", "set_timeout"):
        if hasattr(backend, name):
            getattr(backend, name)(timeout)
            return


def backend_reduce_scatter(backend: Any, output: Any, source: Any, op: Any) -> Any:
    options = dist.ReduceScatterOptions()
    options.reduceOp = op
    return backend._reduce_scatter_base(output, source, options)


def reduce_scatter(output: Any, source: Any, group: Any, op: Any) -> None:
    dist.reduce_scatter_single(output, source, op=op, group=group)


def all_reduce(tensor: Any, _: Any, group: Any, op: Any) -> None:
    """With the arguments of ``reduce_scatter``."""
    dist.all_reduce(tensor, op, group)


def premultiplier(op: Any) -> Any:
    """The factor of a PREMUL_SUM."""
    return op.__getstate__()[1]


def collective_device(group: Any, device: Any) -> Any:
    """Where tensors of a device go for a collective: NCCL takes none on the CPU."""
    supported = getattr(group, "_device_types", None) or [device]
    return supported[0] if device.type == "cpu" and device not in supported else device


def local_offsets_and_sizes(tensor: Any) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Where a DTensor's local shard lies in it, as torch.distributed.checkpoint sees it."""
    (chunk,) = tensor.__create_chunk_list__()
    return tuple(chunk.offsets), tuple(chunk.sizes)


def set_gloo_backend(group: Any, gloo: Any) -> None:
    group._set_default_backend(dist.ProcessGroup.BackendType.GLOO)
    for kind in device_types():
        group._register_backend(torch.device(kind), dist.ProcessGroup.BackendType.GLOO, gloo)


def accelerator() -> torch.device | None:
    """The type of device that PyTorch was built for."""
    return torch.accelerator.current_accelerator()


def device_types() -> list[str]:
    return list(dict.fromkeys(["cpu", "cuda", (accelerator() or torch.device("cpu")).type]))


def has_device_backend(group: dist.ProcessGroup, device: torch.device) -> bool:
    """Tell whether a group serves a device by a backend of its own, such as NCCL."""
    try:
        backends = dict(pair.split(":") for pair in dist.get_backend_config(group).split(","))
    except ValueError:  # a group that PyTorch has not created
        return False
    return "ccl" in backends.get(device.type, "")  # also "nccl2" and "nccl-lazy"


def group_like(
    parent: dist.ProcessGroup,
    device: torch.device,
    store: dist.Store,
    rank: int,
    size: int,
    timeout: timedelta,
) -> tuple[dist.ProcessGroup, Any]:
    """Return a private group with a backend of the parent's kind, and that backend."""
    own = parent._get_backend(device)
    kind = type(getattr(own, "wrapped_pg", own))  # under TORCH_DISTRIBUTED_DEBUG=DETAIL
    try:
        backend = kind(store, rank, size, timeout)
    except TypeError:  # XCCL and the newer backends for NCCL take no time-out.
        if "NCCL" in kind.__name__:
            options = dist.ProcessGroupNCCL.Options()
            options._timeout = timeout
            # They connect at once, by default on the device of their rank.
            backend = kind(store, rank, size, options, device)
        else:
            backend = kind(store, rank, size)
    group = dist.ProcessGroup(store, rank, size)
    group._set_default_backend(dist.ProcessGroup.BackendType.CUSTOM)
    group._register_backend(device, dist.ProcessGroup.BackendType.CUSTOM, backend)
    return group, backend


def abort_backend(group: dist.ProcessGroup, device: torch.device) -> None:
    backend: Any = group._get_backend(device)
    getattr(backend, "wrapped_pg", backend).abort()


def operation_count(backend: Any) -> int:
    return int(backend._get_sequence_number_for_group())


def source_rank(work: Any) -> int:
    return int(work._source_rank())


# --- torch.distributed.checkpoint -----------------------------------------------------------------

#: With this as its ``__torch_function__``, operators on a subclass return plain tensors.
PLAIN_TORCH_FUNCTION: Any = torch._C._disabled_torch_function_impl


def dcp_write_items(key: str, tensor: torch.Tensor) -> list[Any]:
    from torch.distributed.checkpoint.default_planner import create_default_local_save_plan

    return list(create_default_local_save_plan({key: tensor}, is_coordinator=False).items)


def dcp_chunk(length: int) -> Any:
    from torch.distributed.checkpoint.metadata import ChunkStorageMetadata

    return ChunkStorageMetadata(torch.Size([0]), torch.Size([length]))


# --- autograd and tensors -------------------------------------------------------------------------

_STREAM_IDENTITY = ("stream_id", "device_index", "device_type")


def backward_pass_id() -> int | None:
    """Identify the backward pass that this thread is running, if any."""
    number: int = torch._C._current_graph_task_id()
    return None if number < 0 else number


def after_backward(callback: Callable[[], None]) -> None:
    """Run a callback at the end of the current backward pass."""
    torch.autograd.Variable._execution_engine.queue_callback(callback)


def after_outermost_backward(callback: Callable[[], None]) -> None:
    """Reentrant checkpointing runs whole backward passes inside a node of another one."""

    def at_end() -> None:
        if (node := torch._C._current_autograd_node()) is None:
            callback()
        else:
            node.register_hook(lambda *_: after_outermost_backward(callback))

    after_backward(at_end)


def version_counter(tensor: Any) -> int:
    return int(tensor._version)


def without_torch_functions() -> Any:
    """Inside this context, the ``__torch_function__`` of a tensor's subclass is not called."""
    return torch._C.DisableTorchFunctionSubclass()


def has_streams(tensor: torch.Tensor) -> bool:
    """Tell whether a tensor has dense values on the accelerator, which copies asynchronously."""
    if tensor.is_cpu or tensor.layout != torch.strided or not tensor.numel():
        return False
    return (device := accelerator()) is not None and device.type == tensor.device.type


def is_capturing(tensor: torch.Tensor) -> bool:
    """Tell whether work on a tensor is being recorded in a CUDA graph or the like."""
    module = getattr(torch, tensor.device.type, None)
    return bool(getattr(module, "is_current_stream_capturing", bool)())


def are_capturing(tensors: Iterable[torch.Tensor]) -> bool:
    return any(map(is_capturing, {t.device.type: t for t in tensors if not t.is_cpu}.values()))


def sleeping_event(stream: torch.Stream, *, enable_timing: bool = False) -> torch.Event:
    """Record an event for the host to wait for. On any other, CUDA would spin a core."""
    if stream.device.type != "cuda":
        event = torch.Event(stream.device, enable_timing=enable_timing)
        event.record(stream)
        return event
    # Before PyTorch 2.16, torch.Event does not pass ``blocking`` on to CUDA.
    identity = {name: getattr(stream, name) for name in _STREAM_IDENTITY}
    own: Any = torch.cuda.Event(enable_timing=enable_timing, blocking=True)
    own.record(torch.cuda.Stream(**identity))
    return own


def await_device(tensor: torch.Tensor) -> None:
    """Sleep until the current stream of a tensor's device has run what is queued on it."""
    if has_streams(tensor):
        sleeping_event(torch.accelerator.current_stream(tensor.device)).synchronize()


def norms(tensors: list[torch.Tensor], dtype: torch.dtype | None) -> Sequence[torch.Tensor]:
    """Return each tensor's norm. Tensors of one dtype share their kernels."""
    if dtype is None:
        return list(torch._foreach_norm(tensors))
    return list(torch._foreach_norm(tensors, dtype=dtype))


def fail_for_python(future: Any, result: torch.Tensor, error: Exception) -> None:
    """Complete a future with a result for its C++ users, and with an error for those in Python."""

    def raise_error(_: object) -> None:
        raise error

    future._set_unwrap_func(raise_error)
    future.set_result(result)


def copy_of(stream: torch.Stream) -> torch.Stream:
    return torch.Stream(stream.stream_id, stream.device_index, stream.device_type)


def loss_scale(scaler: Any) -> float | torch.Tensor:
    """A scale that is on a device stays there, because reading it would wait for the device."""
    is_plain = getattr(scaler.get_scale, "__func__", None) is torch.amp.GradScaler.get_scale
    scale = scaler._scale if is_plain else None
    return scale.clone() if scale is not None and has_streams(scale) else scaler.get_scale()


def local_tensor(tensor: torch.Tensor) -> torch.Tensor:
    """Of a DTensor, without the cost of dispatching."""
    return tensor._local_tensor


def values_of(tensor: Any) -> Any:
    """A real-valued view of this rank's elements, outside autograd."""
    values = tensor
    if hasattr(tensor, "to_local"):  # Its operators are slow, and it may be waiting for values.
        with torch.no_grad():
            values = tensor.to_local()
    values = values.detach()
    return torch.view_as_real(values) if values.is_complex() else values


def all_values(tensors: Iterable[Any]) -> list[Any]:
    """The same for use under ``no_grad``, which saves a new view of each ordinary tensor."""
    plain = torch.Tensor, torch.nn.Parameter
    return [t if type(t) in plain and not t.is_complex() else values_of(t) for t in tensors]


def outside_compiler[Function: Callable[..., Any]](function: Function) -> Function:
    """``torch.compiler.disable``, which imports the compiler only at the first call."""
    disabled: Function = torch._disable_dynamo(function)
    return disabled


def no_grad[Function: Callable[..., Any]](function: Function) -> Function:
    """Decorate like ``torch.no_grad()``, with a type that does not depend on PyTorch's."""
    decorated: Function = torch.no_grad()(function)
    return decorated


def concatenate(tensors: list[torch.Tensor]) -> torch.Tensor:
    """Copy the elements of tensors of any shapes into one vector, without a loop in Python."""
    flat: torch.Tensor = torch._C._nn.flatten_dense_tensors(tensors)
    return flat.clone() if len(tensors) == 1 else flat


def is_view(tensor: Any) -> bool:
    return bool(tensor._is_view())


def stored_values(tensor: Any) -> Any:
    """Return a dense tensor itself, and a sparse one's values without coalescing them."""
    return tensor._values() if tensor.is_sparse else tensor.to_dense()


def view_base(tensor: Any) -> Any:
    """Return the tensor that a view was taken of, and any other tensor itself."""
    return tensor if tensor._base is None else tensor._base


def sparse_entries(tensor: Any) -> int:
    return int(tensor._nnz())


def uncompiled(model: Any) -> Any:
    """The module inside the wrappers of ``torch.compile`` and Lightning Fabric."""
    model = getattr(model, "_modules", {}).get("_forward_module", model)
    return getattr(model, "_orig_mod", model)


# --- DistributedDataParallel and replicate --------------------------------------------------------


def ddp_of(model: Any) -> Any:
    """The DDP object that reduces a model's gradients, or None; replicate creates it lazily."""
    if isinstance(model, torch.nn.parallel.DistributedDataParallel):
        return model
    return getattr(_replicate_state(model), "_ddp", None)


def is_data_parallel(model: Any) -> bool:
    return ddp_of(model) is not None or _replicate_state(model) is not None


def ddp_option(model: Any, name: str) -> Any:
    """An argument of DDP or replicate; None if it is not set or this version lacks it."""
    if (ddp := ddp_of(model)) is not None:
        return getattr(ddp, name, None)
    return getattr(_replicate_state(model), "_init_kwargs", {}).get(name)


def ddp_tensor_count(model: Any) -> int:
    """The number of parameters that DDP reduces, or 0 if that is not known."""
    ddp = ddp_of(model)
    return 0 if ddp is None else int(ddp._get_ddp_logging_data().get("num_parameter_tensors", 0))


def ddp_buckets(parameters: list[Any], is_split: bool, order: Sequence[int]) -> list[list[int]]:
    """The positions of the parameters in each of DDP's buckets, under its default sizes.

    is_split: the sizes apply. order: of the gradients, once DDP has rebuilt its buckets.
    """
    limits = [dist._DEFAULT_FIRST_BUCKET_BYTES, 25 * 2**20] if is_split else [sys.maxsize]
    ordered = [parameters[k] for k in order] or parameters
    buckets, _ = dist._compute_bucket_assignment_by_size(ordered, limits, [], list(order))
    return list(buckets if order else reversed(buckets))


def register_comm_hook(model: Any, state: object, hook: Callable[..., Any]) -> None:
    """Register a hook that copies and pickles of the model know nothing about."""
    ddp = ddp_of(model)
    (model if ddp is None else ddp).register_comm_hook(state, hook)
    # Only the Python reducer reads this list; DDP does not register its hooks with a copy.
    getattr(ddp, "_comm_hooks", []).clear()


def has_comm_hook(model: Any) -> bool:
    if (ddp := ddp_of(model)) is not None:
        return bool(ddp._get_ddp_logging_data().get("comm_hook"))
    return bool(_replicate_state(model)._comm_hook_args)


def uses_python_reducer(model: Any) -> bool:
    if (ddp := ddp_of(model)) is not None:
        return bool(getattr(ddp, "_use_python_reducer", False))
    return bool(torch._dynamo.config.optimize_ddp == "python_reducer")


def delays_all_parameters(model: Any) -> bool:
    return bool(ddp_option(model, "_delay_all_reduce_all_params"))


def divides_by_active_ranks(ddp: Any) -> bool:
    """Tell whether ``join(divide_by_initial_world_size=False)`` is in effect."""
    join = ddp._join_config
    return bool(join.enable and join.is_first_joinable and not ddp._divide_by_initial_world_size)


def may_have_joined_ranks(model: Any) -> bool:
    ddp = ddp_of(model)
    return ddp is not None and bool(ddp._join_config.enable)


def join_hook_class() -> Any:
    return torch.nn.parallel.distributed._DDPJoinHook


def _replicate_state(model: Any) -> Any:
    module = sys.modules.get("torch.distributed._composable.replicate")
    # replicate.state() would add an attribute to a model that has none, which breaks pickling.
    hooks = getattr(model, "_forward_pre_hooks", {}).values() if module else ()
    owners = (getattr(hook, "__self__", None) for hook in hooks)
    return next((o for o in owners if module and isinstance(o, module._ReplicateState)), None)


# --- FSDP1 ----------------------------------------------------------------------------------------


def fsdp1_modules(model: Any) -> list[Any]:
    fsdp = sys.modules.get("torch.distributed.fsdp")  # slow to import, and loaded if it is in use
    if fsdp is None or not isinstance(model, torch.nn.Module):
        return []
    return [m for m in model.modules() if isinstance(m, fsdp.FullyShardedDataParallel)]


def fsdp1_has_hook(module: Any) -> bool:
    names = "_comm_hook _comm_hook_state _gradient_predivide_factor _gradient_postdivide_factor"
    require_members(module, names, "attach with FSDP1")
    return module._comm_hook is not None


def fsdp1_set_hook(module: Any, hook: Callable[..., None] | None, state: object) -> None:
    """``register_comm_hook`` gives all modules one hook, which cannot tell their groups apart."""
    module._comm_hook, module._comm_hook_state = hook, state


def fsdp1_watch_gathers(module: Any, note: Callable[[int], None] | None) -> None:
    """Report the bytes of this rank's shard in each all-gather, or with None stop doing so."""
    if not hasattr(handle := getattr(module, "_handle", None), "_all_gather_flat_param"):
        return
    assert handle is not None
    vars(handle).pop("_all_gather_flat_param", None)
    if note is None:
        return
    plain = handle._all_gather_flat_param

    def gather(whole: torch.Tensor) -> Any:
        note(whole.nbytes // handle.world_size)
        return plain(whole)

    handle._all_gather_flat_param = gather


def fsdp1_replicate_group(module: Any) -> Any:
    return module._inter_node_pg if "HYBRID" in module.sharding_strategy.name else None


def fsdp1_divide_factors(module: Any) -> tuple[float, float]:
    return module._gradient_predivide_factor, module._gradient_postdivide_factor


# --- FSDP2 ----------------------------------------------------------------------------------------


_FSDP2 = "attach with fully_shard (FSDP2)"
_FSDP2_GROUP_MEMBERS = (
    "_all_gather_comm _reduce_scatter_comm _all_reduce_hook post_backward finalize_backward "
    "fsdp_params mesh_info post_forward_mesh_info reduce_grads all_reduce_grads device"
)
_FSDP2_PARAMETER_MEMBERS = (
    "sharded_param sharded_state padded_sharded_param_size unsharded_accumulated_grad _module_info "
    "_orig_size fsdp_placement mesh_info"
)


class Fsdp2Comms(NamedTuple):
    """What a parameter group communicates through. The public setters cover only some of it."""

    all_gather: Any
    reduce_scatter: Any
    replicate_group: Any
    all_reduce_hook: Any


class GroupProxy:
    """A process group whose all-reduce is ``function(tensor, group, op)``.

    FSDP2 calls ``dist.all_reduce`` between replicas, which PyTorch 2.15 lets nobody replace. The
    proxy equals its group, so that look-ups in the tables of ``torch.distributed`` succeed.
    """

    def __init__(self, group: Any, function: Callable[[Any, Any, Any], None]) -> None:
        self._group, self._function = group, function

    def allreduce(self, tensors: list[Any], options: Any) -> Any:
        if options.asyncOp:
            return self._group.allreduce(tensors, options)
        return self._function(tensors[0], self._group, options.reduceOp.op)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__dict__.get("_group"), name)

    def __eq__(self, other: object) -> bool:
        return other is self or other is self._group

    def __hash__(self) -> int:
        return hash(self._group)


def fsdp2_modules(model: Any) -> list[Any]:
    modules = model.modules() if isinstance(model, torch.nn.Module) else ()
    return [module for module in modules if hasattr(type(module), "_get_fsdp_state")]


def is_sharded(model: Any) -> bool:
    return bool(fsdp1_modules(model) or fsdp2_modules(model))


def fsdp2_parameter_groups(module: Any) -> list[Any]:
    state = module._get_fsdp_state()
    require_members(state, "_fsdp_param_groups", _FSDP2)
    parts = list(state._fsdp_param_groups)
    for part in parts:
        require_members(part, _FSDP2_GROUP_MEMBERS, _FSDP2)
        if not hasattr(part.mesh_info, "replicate_process_group"):
            require_members(part.mesh_info, "shard_process_group", _FSDP2)
        for record in part.fsdp_params:
            require_members(record, _FSDP2_PARAMETER_MEMBERS, _FSDP2)
    return parts


def fsdp2_parameter(record: Any) -> torch.Tensor:
    """The sharded parameter. FSDP2 notices only in its first pass that it has been replaced."""
    if record.sharded_state.name != "SHARDED":
        return record.sharded_param
    return getattr(record._module_info.module, record._module_info.param_name, record.sharded_param)


def fsdp2_process_groups(part: Any) -> tuple[Any, Any, Any]:
    """The groups of shards, of shards after the forward pass, and of replicas; each may be None."""
    return (
        getattr(part.mesh_info, "shard_process_group", None),
        getattr(part.post_forward_mesh_info, "shard_process_group", None),
        getattr(part.mesh_info, "replicate_process_group", None),
    )


def fsdp2_model_placements(part: Any, parameter: Any) -> Sequence[Any]:
    """A parameter's placements in the dimensions of tensor or expert parallelism."""
    return tuple(parameter.placements[part.mesh_info.mesh.ndim :])


def fsdp2_least_reduce_dtype(record: Any) -> torch.dtype:
    """Unless the policy names a dtype for gradients, some versions use a wider one than this."""
    policy = record.mp_policy
    dtype: torch.dtype = policy.reduce_dtype or policy.param_dtype or fsdp2_parameter(record).dtype
    return dtype


def fsdp2_unsharded_shape(record: Any) -> tuple[int, ...]:
    """The shape of a parameter as FSDP2 gathers it. Tensor parallelism may have split it before."""
    return tuple(record._orig_size)


def fsdp2_unsharded_offsets(record: Any) -> tuple[int, ...]:
    """Where that part begins in the whole parameter."""
    from torch.distributed.tensor import Replicate, _utils

    parameter, count = record.sharded_param, record.mesh_info.mesh.ndim
    placements = [*[Replicate()] * count, *parameter.placements[count:]]
    arguments = parameter.shape, parameter.device_mesh, placements
    return tuple(_utils.compute_local_shape_and_global_offset(*arguments)[1])


def fsdp2_reduced_parameters(part: Any) -> list[Any]:
    """Those whose gradients the next ``post_backward`` reduces, in their order."""
    zeros = getattr(part, "reduce_scatter_unused_params", False)
    # They are sorted by the dtype of their gradients, and include those that only have a partial
    # sum from an earlier pass.
    order = getattr(part, "_reduce_scatter_param_indices", range(len(part.fsdp_params)))
    partial_sum = getattr(part, "_get_partial_reduce_grad", lambda _: None)
    return [
        p
        for p in (part.fsdp_params[index] for index in order if part.reduce_grads)
        if hasattr(p, "_unsharded_param")
        and (
            p.unsharded_accumulated_grad is not None
            or p.unsharded_param.grad is not None
            or partial_sum(p) is not None
            or (zeros and p.unsharded_param.requires_grad)
        )
    ]


def fsdp2_reads_early(part: Any) -> bool:
    """Tell whether FSDP2 hands a result to a hook or copies it before the backward pass ends."""
    # Overlap repeats what FSDP2 does with a result, so it is limited to the tested versions.
    return is_newer_than_tested() or any(
        p.offload_to_cpu or p.sharded_param._post_accumulate_grad_hooks for p in part.fsdp_params
    )


def fsdp2_adds_partial_sums(part: Any) -> bool:
    return not part.all_reduce_grads or part._partial_reduce_output is not None


def fsdp2_divisor(part: Any, dtype: torch.dtype) -> float | None:
    """By what FSDP2 divides the result of its collectives."""
    from torch.distributed.fsdp._fully_shard import _fsdp_collectives

    shards, _, replicas = fsdp2_process_groups(part)
    options = part.device.type, part.gradient_divide_factor, part.force_sum_reduction_for_comms
    factors = _fsdp_collectives._get_gradient_divide_factors(shards, replicas, dtype, *options)
    divisor: float | None = factors[1]
    return divisor


def fsdp2_comms(part: Any) -> Fsdp2Comms:
    replicas = fsdp2_process_groups(part)[2]
    return Fsdp2Comms(
        part._all_gather_comm, part._reduce_scatter_comm, replicas, part._all_reduce_hook
    )


def fsdp2_all_reduce(part: Any) -> Any:
    """The collective between replicas, which the user can replace in PyTorch 2.16."""
    return getattr(part, "_all_reduce_comm", None)


def fsdp2_set_comms(part: Any, comms: Fsdp2Comms) -> None:
    part._all_gather_comm, part._reduce_scatter_comm, replicas, part._all_reduce_hook = comms
    if replicas is not None:
        own = copy.copy(part.mesh_info)  # shard_placement_fn may share it with other modules
        own.replicate_process_group = replicas
        if part.post_forward_mesh_info is part.mesh_info:
            part.post_forward_mesh_info = own
        part.mesh_info = own


# --- pipelining -----------------------------------------------------------------------------------


def pipeline_stages(schedule: Any) -> list[Any]:
    """This rank's stages; empty for anything but a schedule."""
    if not hasattr(schedule, "_n_microbatches"):
        return []
    return [schedule._stage] if hasattr(schedule, "_stage") else list(schedule._stages)


def micro_batches(schedule: Any) -> int:
    return int(schedule._n_microbatches)


def runs_backward(schedule: Any) -> bool:
    return bool(schedule._has_backward)


def pipeline_actions(schedule: Any) -> list[list[tuple[str, int, int]]]:
    """For each rank, the kind, stage and micro-batch of its actions, if the schedule lists them."""
    orders = getattr(schedule, "pipeline_order_with_comms", None) or schedule.pipeline_order or {}
    return [
        [
            (part.computation_type.name, part.stage_index, part.microbatch_index)
            for action in filter(None, order)
            for part in action.sub_actions or [action]
        ]
        for order in orders.values()
    ]


def expected_sends(stage: Any) -> list[Any]:
    """The shape and dtype that the receiver of each of ``get_fwd_send_ops`` has allocated."""
    metas, receivers = stage._stage_meta.outputs, stage.act_send_info
    return [metas[k] for k in sorted(receivers) for to in receivers[k] if to is not None]


# --- optimizers -----------------------------------------------------------------------------------


def optimizer_hooks(optimizer: Any, kind: str) -> list[Callable[..., Any]]:
    """What was given to ``register_{kind}_hook``."""
    return list(getattr(optimizer, f"_optimizer_{kind}_hooks").values())


def prepend_step_post_hook(optimizer: Any, hook: Callable[..., None]) -> Any:
    handle = optimizer.register_step_post_hook(hook)
    optimizer._optimizer_step_post_hooks.move_to_end(handle.id, last=False)
    return handle


def is_stepping(scaler: Any, optimizer: Any) -> bool:
    """Tell whether an object is a GradScaler that has seen the optimizer in this iteration."""
    return id(optimizer) in getattr(scaler, "_per_optimizer_states", ())


def report_overflow(scaler: Any, optimizer: Any) -> None:
    """Tell the GradScaler that is stepping an optimizer of an overflow, perhaps on another rank.

    The scaler gives the optimizer only a copy of its flag.
    """
    if not is_stepping(scaler, optimizer):
        raise ArgumentError("cannot report the overflow: scaler= is not the GradScaler in use")
    flags = {scaler._scale.device: torch.ones_like(scaler._scale)}
    scaler._per_optimizer_states[id(optimizer)]["found_inf_per_device"] = flags


def run_hook_first(handle: Any) -> None:
    """Autograd runs hooks in the order of their insertion, whatever ``move_to_end`` has done."""
    hooks = handle.hooks_dict_ref()
    for key in [key for key in hooks if key != handle.id]:
        hooks[key] = hooks.pop(key)


@contextlib.contextmanager
def on_stream(stream: torch.Stream | None) -> Iterator[None]:
    """The stream's device stays current: going back to a new thread's 0 would open a context."""
    if stream is None:
        yield
        return
    torch.accelerator.set_device_index(stream.device_index)
    previous = torch.accelerator.current_stream()
    torch.accelerator.set_stream(stream)
    try:
        yield
    finally:
        torch.accelerator.set_stream(previous)
