"""This rank's part of the model, and the site that its DDP or FSDP2 wrapping defines."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any

import torch
import torch.distributed as dist

from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._comm.rendezvous import user_group
from gradwire.torch._config.ddp import group_of
from gradwire.torch._config.roles import describe, describe_tensor, persistent_buffers, plain_name


class Replica:
    def __init__(self, model: Any) -> None:
        if not isinstance(model, torch.nn.Module):
            raise ArgumentError(f"model must be a torch.nn.Module, got {type(model).__name__}")
        if _compat.fsdp1_modules(model):
            raise ArgumentError("DiLoCo does not support FSDP1 inside a site; use fully_shard")
        self._model = model = _compat.uncompiled(model)
        is_ddp = isinstance(model, torch.nn.parallel.DistributedDataParallel)
        self._module = model.module if is_ddp else model
        self.reshard()
        for name, p in self._module.named_parameters():
            if torch.nn.parameter.is_lazy(p) or p.is_meta or p.layout != torch.strided:
                raise ArgumentError(f"parameter {name!r} must be initialized and dense")
        self.described = describe(self._module)
        self.trained = {d.names[0]: d.tensor for d in self.described if d.tensor.requires_grad}
        self.frozen = {d.names[0]: d.tensor for d in self.described if not d.tensor.requires_grad}
        self._ids = {id(d.tensor) for d in self.described}
        self._known_groups: list[list[int]] = []
        self._sharded = [d.tensor for d in self.described if hasattr(d.tensor, "device_mesh")]
        for name, buffer in self.buffers().items():
            if _shard_of(buffer):
                raise ArgumentError(f"buffer {name!r} is sharded; DiLoCo needs replicated buffers")

    def reshard(self) -> None:
        """Drop gathered parameters, which FSDP2 would go on using after the shards change."""
        for module in _compat.fsdp2_modules(self._model):
            module.reshard()

    def buffers(self) -> dict[str, Any]:
        return persistent_buffers(self._module)

    def owners(self, wanted: Collection[str]) -> Iterator[tuple[torch.nn.Module, dict[str, str]]]:
        """The modules that take hooks, with the attributes and names of their wanted parameters."""
        names = {id(self.trained[name]): name for name in wanted}
        for module in self._module.modules():
            named = module.named_parameters(recurse=False, remove_duplicate=False)
            own = {key: names[id(p)] for key, p in named if id(p) in names}
            if own and not isinstance(module, torch.jit.ScriptModule):
                yield module, own

    def site(self) -> int:
        """The lowest global rank among those that train this replica together."""
        ranks: list[int] = [dist.get_rank()]
        for module in filter(_compat.is_data_parallel, self._model.modules()):
            ranks += dist.get_process_group_ranks(user_group(group_of(module)))
        return min(ranks + [int(p.device_mesh.mesh.min()) for p in self._sharded])

    def shard(self) -> str:
        """Equal on ranks that hold the same elements of every parameter."""
        return ";".join(filter(None, map(_shard_of, self._sharded)))

    def lines(self) -> list[str]:
        """What ranks compare."""
        return lines_of("parameter", self.trained) + lines_of("frozen parameter", self.frozen)

    def untrained(self) -> dict[str, Any]:
        """The parameters that no round covers: frozen ones, and those added or replaced since."""
        self.reshard()
        trained = set(map(id, self.trained.values()))
        named = self._module.named_parameters()
        return {plain_name(name): p for name, p in named if id(p) not in trained}

    def knows_all(self, optimizer: Any) -> bool:
        """Tell whether all of an optimizer's parameters were in the model at the start."""
        return all(id(p) in self._ids for group in optimizer.param_groups for p in group["params"])

    def check_unchanged(self, optimizer: Any) -> None:
        """Raise if the optimizer may step a parameter that no round covers."""
        advice = "call sync() and close(), and create a new DiLoCo around the same optimizer"
        thawed = {name: p for name, p in self.frozen.items() if p.requires_grad}
        held = held_by(optimizer) if thawed else ()
        for name, p in thawed.items():
            if id(p) in held or p.grad is not None:
                raise ArgumentError(
                    f"parameter {name!r} was frozen when DiLoCo was created; {advice}"
                )
        # This runs in every step, so the groups are searched only when they have changed.
        groups = [list(map(id, group["params"])) for group in optimizer.param_groups]
        if groups != self._known_groups and not self.knows_all(optimizer):
            raise ArgumentError(
                f"the optimizer has a parameter that the model lacked when DiLoCo was created; "
                f"{advice}"
            )
        self._known_groups = groups


def held_by(optimizer: Any) -> set[int]:
    """The ids of its parameters."""
    return {id(p) for group in optimizer.param_groups for p in group["params"]}


def lines_of(kind: str, tensors: dict[str, Any]) -> list[str]:
    return [f"{kind} {name!r} {describe_tensor(tensor)}" for name, tensor in tensors.items()]


def _shard_of(tensor: Any) -> str:
    if (mesh := getattr(tensor, "device_mesh", None)) is None:
        return ""
    axes = zip(tensor.placements, mesh.get_coordinate(), mesh.shape, strict=True)
    return ",".join(f"{p} {k}/{n}" for p, k, n in axes if n > 1 and not p.is_replicate())
