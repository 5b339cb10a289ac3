"""PyTorch's communication hooks on logical ranks."""

from __future__ import annotations

from types import SimpleNamespace

import gradwire.torch
import torch
import torch.distributed as dist
from gradwire.torch._compare.replica import Replica
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

from bench.methods.ranks import Dense


def register(model: torch.nn.Module, spec: str) -> None:
    """Give a DDP model the real hook that a spec of the study stands for."""
    if spec == "torch_fp16":
        model.register_comm_hook(None, fp16_compress_hook)
    elif spec == "torch_powersgd":
        model.register_comm_hook(_powersgd_state(None), powerSGD_hook)
    elif spec != "dense":
        gradwire.torch.attach(model, spec)


def _powersgd_state(group: dist.ProcessGroup | None) -> PowerSGDState:
    """The rank of our `powersgd`, and the earliest start that PyTorch allows."""
    return PowerSGDState(
        group, matrix_approximation_rank=4, start_powerSGD_iter=2, orthogonalization_epsilon=1e-8
    )


class TorchFp16(Dense):
    def reduce(self, gradients: torch.Tensor) -> float:
        gradients[0] = sum(gradients.half().div_(self.ranks))
        return self.dense_bytes / 2


class TorchPowerSgd(Dense):
    """PowerSGD is linear, so PyTorch's hook can run on one rank that holds the mean gradient."""

    def __init__(self, replica: Replica, ranks: int) -> None:
        super().__init__(replica, ranks)
        self._state = _powersgd_state(dist.ProcessGroupGloo(dist.HashStore(), 0, 1))

    def reduce(self, gradients: torch.Tensor) -> float:
        mean = gradients.mean(0)
        views = list(map(torch.Tensor.view, mean.split(self.sizes), self.shapes))
        bucket = SimpleNamespace(
            buffer=lambda: mean, gradients=lambda: views, index=lambda: 0, is_last=lambda: True
        )
        gradients[0] = powerSGD_hook(self._state, bucket).wait()
        return self.dense_bytes / float(self._state.compression_stats()[0] or 1)
