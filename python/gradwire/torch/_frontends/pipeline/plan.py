"""Checks the arguments of ``attach_pipeline`` on all ranks, and assigns each parameter a role."""

from __future__ import annotations

from itertools import zip_longest
from typing import Any, NamedTuple

from gradwire import _core
from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._config.options import Arguments, check_arguments
from gradwire.torch._config.roles import persistent_buffers, plain_name
from gradwire.torch._config.support import check_support
from gradwire.torch._frontends.pipeline.grid import Grid
from gradwire.torch._frontends.pipeline.links import Links


class _Facts(NamedTuple):
    """What a rank tells the others."""

    run: str
    first_stage: int
    averaged: dict[str, str]
    tied: dict[str, str]
    model: list[str]


class Plan:
    """Raises ArgumentError on all ranks if one has invalid arguments, or if they differ."""

    def __init__(self, schedule: Any, spec: str, tied: Any, grid: Grid) -> None:
        self.is_disabled = check_arguments(Arguments("lossless")).is_disabled
        own: _Facts | str
        try:
            own = self._read(schedule, spec, tied, grid.replica_count)
        except ArgumentError as error:
            own = str(error)
        facts = grid.gather(own)
        for rank, found in facts.items():
            if isinstance(found, str):
                raise ArgumentError(f"rank {rank}: {found}")
        _compare(facts)
        holders = [rank for rank in facts if facts[rank].tied]
        self.tied_ranks = sorted(holders, key=lambda rank: facts[rank].first_stage)
        names = sorted({name for found in facts.values() for name in found.averaged})
        #: A number for each synchronized parameter of the whole model; tied copies share 0.
        self.slots = {name: number for number, name in enumerate(names, 1)}
        self.slots |= {name: 0 for found in facts.values() for name in found.tied}

    def buffers(self) -> dict[str, Any]:
        return {
            f"stage{index}.{name}": buffer
            for index, module in self._modules.items()
            for name, buffer in persistent_buffers(module).items()
        }

    def _read(self, schedule: Any, spec: str, tied: Any, replicas: int) -> _Facts:
        check_support(spec, "pipeline")
        self.settings = _core.Optimus.parse(spec)
        stages = sorted(_compat.pipeline_stages(schedule), key=lambda stage: stage.stage_index)
        first, names = stages[0], dict[Any, str]()
        for stage in stages:
            _check_stage(stage, replicas)
            for name, parameter in stage.submod.named_parameters():
                names.setdefault(parameter, f"stage{stage.stage_index}.{plain_name(name)}")
        self._modules = {stage.stage_index: stage.submod for stage in stages}
        given = tied if isinstance(tied, list | tuple) else [tied]
        copies = {id(parameter) for parameter in given if parameter is not None}
        self.parameters = {name: parameter for parameter, name in names.items()}
        self.tied = {n: p for n, p in self.parameters.items() if id(p) in copies}
        if len(self.tied) != len(copies):
            raise ArgumentError("tied must be a parameter of this rank's stages, or a list of them")
        rest = {n: p for n, p in self.parameters.items() if replicas > 1 and n not in self.tied}
        self.averaged = {name: p for name, p in rest.items() if p.requires_grad}
        self.frozen = {name: p for name, p in rest.items() if not p.requires_grad}
        self.replica_spec = self.settings.replica_spec(first.stage_index, first.group_size)
        indices = [stage.stage_index for stage in stages]
        self.placement = f"stages {indices} of {first.num_stages} with {replicas} replicas"
        run = (
            f"{self.settings.spec} on {type(schedule).__name__} with {first.num_stages} stages and "
            f"{_compat.micro_batches(schedule)} micro-batches"
        ) + ", GRADWIRE_DISABLE" * self.is_disabled
        roles = {"trained": self.averaged, "tied": self.tied, "frozen": self.frozen}
        shapes = {role: {n: _describe(p) for n, p in some.items()} for role, some in roles.items()}
        model = [f"{role} {n!r} {shape}" for role in roles for n, shape in shapes[role].items()]
        return _Facts(run, indices[0], shapes["trained"], shapes["tied"], model)


def local(tensor: Any) -> Any:
    """This rank's part of a DTensor, or a plain tensor, outside autograd."""
    return tensor.detach().to_local() if hasattr(tensor, "to_local") else tensor.detach()


def _describe(parameter: Any) -> str:
    return f"of shape {tuple(local(parameter).shape)} in {parameter.dtype}"


def _check_stage(stage: Any, replicas: int) -> None:
    name, module = f"stage {stage.stage_index}", _compat.uncompiled(stage.submod)
    if Links.wraps(stage):
        raise ArgumentError(f"{name} is attached already; close its state first")
    if not str(stage.device).startswith("cpu"):
        raise ArgumentError(f"{name} is on {stage.device}; only CPU stages are supported")
    if replicas > 1 and (_compat.is_data_parallel(module) or _compat.is_sharded(module)):
        raise ArgumentError(
            f"{name} averages its own gradients with DDP or FSDP; omit that or replicate_group"
        )


def _compare(facts: dict[int, _Facts]) -> None:
    first_replica: dict[int, int] = {}
    for rank, own in facts.items():
        first, twin = min(facts), first_replica.setdefault(own.first_stage, rank)
        lines = zip_longest(facts[twin].model, own.model, fillvalue="no more parameters")
        for other, a, b in [(first, facts[first].run, own.run), *((twin, *x) for x in lines)]:
            if a != b:
                raise ArgumentError(f"ranks differ: rank {other} has {a}; rank {rank} has {b}")
    tied = {name: shape for own in facts.values() for name, shape in own.tied.items()}
    if len(tied) == 1 or len(set(tied.values())) > 1:
        found = ", ".join(f"{name!r} {shape}" for name, shape in tied.items())
        raise ArgumentError(f"tied needs two or more copies of one shape and dtype, got {found}")
