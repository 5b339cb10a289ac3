"""A small model that is awkward to shard, and loops that train it with a lossy method."""

import math

import torch
import torch.distributed as dist
from gradwire.torch import attach
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

ADAM = (torch.optim.AdamW, {"lr": 0.01})
SGD = (torch.optim.SGD, {"lr": 0.05, "momentum": 0.9, "weight_decay": 0.01})


class Model(nn.Module):
    """With uneven shards, an empty one, and a frozen and an unused parameter."""

    def __init__(self, width=131):
        super().__init__()
        torch.manual_seed(2)
        self.first, self.second = nn.Linear(96, width), nn.Linear(width, width)
        self.last = nn.Linear(width, 1)
        self.second.bias.requires_grad_(False)
        self.unused = nn.Parameter(torch.ones(3))

    def forward(self, x):
        return self.last(self.second(self.first(x).tanh()).tanh())


def mesh_of(*shape):
    return dist.init_device_mesh("cpu", shape, mesh_dim_names=("replicas", "shards")[-len(shape) :])


def shard(model, mesh):
    fully_shard(model.first, mesh=mesh)
    fully_shard(model.second, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def prepared(model, spec, kind=ADAM, **options):
    optimizer = kind[0](model.parameters(), **kind[1])
    return model, optimizer, attach(model, spec, optimizer=optimizer, **options)


def loss_of(model, step):
    x = torch.randn(8, 96, generator=torch.Generator().manual_seed(9 * step + dist.get_rank()))
    return (model(x) - x[:, :1]).square().mean()


def train(model, optimizer, steps, micro_batches=1):
    for step in steps:
        optimizer.zero_grad()
        for k in range(micro_batches):
            loss_of(model, 100 * k + step).backward()
        optimizer.step()
    return weights(model)


def weights(model):
    whole = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters()]
    return torch.cat([p.detach().flatten() for p in whole])


def data_parallel():
    return DistributedDataParallel(Model(), find_unused_parameters=True)


def spoil_first_shard(model):
    """Make one element infinite, of the shard that rank 0 and its replicas own."""

    def spoil(gradient):
        gradient = gradient.clone()
        gradient[0, 0] = math.inf if dist.get_rank() == 1 else gradient[0, 0]
        return gradient

    def hook(module, _):
        handles.append(module.weight.register_hook(spoil))

    handles = [model.first.register_forward_pre_hook(hook)]
    return handles


def check_overflow(model, optimizer, state):
    state.set_loss_scale(1.0)
    train(model, optimizer, range(2))
    handles = spoil_first_shard(model)
    optimizer.zero_grad()
    loss_of(model, 77).backward()
    for handle in handles:
        handle.remove()
    assert model.second.weight.grad.to_local().isnan().all()
    return train(model, optimizer, range(2, 4))
