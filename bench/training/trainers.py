"""A replayed model under DDP, FSDP2 or a sharded optimizer, with gradwire or without it."""

import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import gradwire.torch
import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel

from bench.training.replay import Replay
from bench.training.suites import LOCAL, SINGLE, SUBGROUP

LEARNING_RATE = 5e-5  # the default of Hugging Face's Trainer
BLOCKS = 4
HYBRID_BLOCKS = 8


@dataclass
class Trainer:
    model: torch.nn.Module
    optimizer: torch.optim.Optimizer | None = None
    stats: Callable[[], gradwire.torch.Stats] | None = None

    def step(self, gradients: list[torch.Tensor]) -> None:
        self.model.zero_grad()
        self.model(gradients).backward()
        if self.optimizer:
            self.optimizer.step()

    def result_bits(self) -> list[torch.Tensor]:
        """This rank's weights, or its averaged gradients if there is no optimizer."""
        for module in self.model.modules():
            if isinstance(module, FSDPModule):  # gathered parameters have no gradients
                module.reshard()
        tensors = [p.detach() if self.optimizer else p.grad for p in self.model.parameters()]
        local = [t.to_local() if hasattr(t, "to_local") else t for t in tensors]
        return [t.flatten().view(torch.uint8) for t in local]


def ddp(spec: str, weights: list[torch.Tensor], dtype: torch.dtype, compute_ms: int = 0) -> Trainer:
    model = _replicate(Replay(weights, 1, compute_ms).to(dtype))
    if spec == "fp16_hook":
        model.register_comm_hook(None, fp16_compress_hook)
    elif spec != "plain":
        return Trainer(model, stats=gradwire.torch.attach(model, **_options(spec)).stats)
    return Trainer(model)


def fsdp2(
    spec: str, weights: list[torch.Tensor], dtype: torch.dtype, compute_ms: int, *, gather: str
) -> Trainer:
    model = Replay(weights, BLOCKS, compute_ms)
    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
    for module in [*model.blocks, model]:
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(param_dtype=dtype))
    trainer = Trainer(model)
    if spec != "plain":
        trainer.stats = gradwire.torch.attach(model, gather=gather, **_options(spec)).stats
    if gather == "delta":  # the size of a delta depends on the update
        trainer.optimizer = torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE)
    return trainer


def reduction(
    spec: str, weights: list[torch.Tensor], dtype: torch.dtype, compute_ms: int, *, is_hybrid: bool
) -> Trainer:
    """HSDP with a replica on each host, or FSDP2 whose parameters stay gathered."""
    world, per_host = dist.get_world_size(), int(os.environ["LOCAL_WORLD_SIZE"])
    names = ("replicate", "shard") if is_hybrid else ("shard",)
    shape = (world // per_host, per_host) if is_hybrid else (world,)
    mesh = dist.init_device_mesh("cpu", shape, mesh_dim_names=names)
    model, policy = Replay(weights, HYBRID_BLOCKS, compute_ms), MixedPrecisionPolicy(dtype)
    for module in [*model.blocks, model]:
        fully_shard(module, mesh=mesh, mp_policy=policy, reshard_after_forward=is_hybrid)
    model.set_reshard_after_backward(is_hybrid)
    if spec == "plain":
        return Trainer(model)
    return Trainer(model, stats=gradwire.torch.attach(model, **_options(spec)).stats)


def optimizer(
    spec: str, weights: list[torch.Tensor], dtype: torch.dtype, compute_ms: int
) -> Trainer:
    model, adamw = Replay(weights, BLOCKS, compute_ms).to(dtype), torch.optim.AdamW
    if spec == "plain":
        return Trainer(_replicate(model), adamw(model.parameters(), lr=LEARNING_RATE))
    if spec == "torch_zero":
        zero = ZeroRedundancyOptimizer(model.parameters(), adamw, lr=LEARNING_RATE)
        return Trainer(_replicate(model), zero)
    sharded = gradwire.torch.ShardedOptimizer(
        adamw, model.named_parameters(), lr=LEARNING_RATE, **_options(spec)
    )
    return Trainer(model, sharded, sharded.stats)


def diloco(spec: str, weights: list[torch.Tensor], dtype: torch.dtype, compute_ms: int) -> Trainer:
    """Every step is a round. The baseline "plain" sends the outer gradients uncompressed."""
    model = Replay(weights, 1, compute_ms).to(dtype)
    inner = torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE)
    options = _options("lossless(coder=stored)" if spec == "plain" else spec)
    outer = gradwire.torch.DiLoCo(model, inner, sync_every=1, **options)
    return Trainer(model, outer, outer.stats)


class AllReduce(Trainer):
    """Sums the gradients as one flat tensor, without a model."""

    def __init__(self, spec: str, weights: list[torch.Tensor], dtype: torch.dtype, _: int) -> None:
        super().__init__(torch.nn.Module())
        self._flat = torch.empty(sum(map(torch.numel, weights)), dtype=dtype)
        self._group = None
        if spec != "plain":
            gradwire.torch.register_backend(spec)
            self._group = dist.new_group(backend="gradwire")
            self.stats = self._group.stats

    def step(self, gradients: list[torch.Tensor]) -> None:
        torch.cat([gradient.flatten() for gradient in gradients], out=self._flat)
        dist.all_reduce(self._flat, group=self._group)

    def result_bits(self) -> list[torch.Tensor]:
        return [self._flat.view(torch.uint8)]


def _options(spec: str) -> dict[str, Any]:
    """gradwire's arguments for a spec that may have a prefix."""
    if spec.startswith(LOCAL):
        return {"spec": spec.removeprefix(LOCAL), "local_group": "auto"}
    if spec.startswith(SINGLE):
        return _options(spec.removeprefix(SINGLE)) | {"connections": 1}
    if spec.startswith(SUBGROUP):
        host, _ = dist.new_subgroups(int(os.environ["LOCAL_WORLD_SIZE"]))
        return {"spec": spec.removeprefix(SUBGROUP), "local_group": host}
    return {"spec": spec}


def _replicate(model: Replay) -> DistributedDataParallel:
    return DistributedDataParallel(model, gradient_as_bucket_view=True, init_sync=False)


BY_KIND: dict[str, Callable[..., Trainer]] = {
    "ddp": ddp,
    "bytes": ddp,
    "doctor": ddp,
    "diloco": diloco,
    "fsdp2": partial(fsdp2, gather="delta"),
    "fsdp2_whole": partial(fsdp2, gather="whole"),
    "hsdp": partial(reduction, is_hybrid=True),
    "fsdp2_gradients": partial(reduction, is_hybrid=False),
    "optimizer": optimizer,
    "backend": AllReduce,
}
