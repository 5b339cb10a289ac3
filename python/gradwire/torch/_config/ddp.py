"""What the options of a DDP or ``replicate`` model mean for its hook."""

from __future__ import annotations

from typing import Any

from gradwire.errors import ArgumentError
from gradwire.torch import _compat

PYTHON_REDUCER = (
    "torch._dynamo.config.optimize_ddp='python_reducer' does not give buckets to a communication "
    "hook; use 'ddp_optimizer'"
)


def group_of(model: Any) -> Any:
    """The group over which a model averages; None for the default one."""
    mesh = _compat.ddp_option(model, "device_mesh")
    return _compat.ddp_option(model, "process_group") if mesh is None else mesh.get_group(0)


def skips_buckets(model: Any) -> bool:
    return bool(
        _compat.ddp_option(model, "skip_all_reduce_unused_params")
        and _compat.ddp_option(model, "find_unused_parameters")
    )


def check_supported(model: Any) -> None:
    """Raise ArgumentError, naming the option, for a model that cannot take the hook."""
    if _compat.uses_python_reducer(model):
        raise ArgumentError(PYTHON_REDUCER)
    if _compat.ddp_option(model, "mixed_precision") is not None:
        raise ArgumentError(
            "DDP's mixed_precision option occupies the communication hook; use torch.autocast, "
            "with the spec 'bf16+lossless' to reduce in bfloat16"
        )
    if _compat.delays_all_parameters(model):
        raise ArgumentError(
            "delay_all_reduce_named_params names every parameter, so no gradient reaches a "
            "communication hook; leave out those that are to be compressed"
        )
    if all(_compat.ddp_option(model, o) for o in ("skip_all_reduce_unused_params", "static_graph")):
        raise ArgumentError(
            "skip_all_reduce_unused_params=True is not supported with static_graph=True; omit it "
            "(unused parameters compress to almost nothing)"
        )
    if _compat.has_comm_hook(model):
        raise ArgumentError("this model has a communication hook already, and DDP allows only one")
