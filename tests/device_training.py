"""Training with exact arithmetic, so that every device and order of summation gives its bits."""

import os

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from testbed.accelerator import simulation

STEPS = 6
STEADY = 3  #: the first step after DDP has rebuilt its buckets and they have been agreed on
SHAPES = [(64, 65), (33,), (48, 24, 3), (128, 40)]
CPU = torch.device("cpu")


class Layer(nn.Module):
    """Its gradient is a rotation of this rank's data: small multiples of 1/8."""

    def __init__(self, shape, random):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(shape))
        self.values = torch.randint(-64, 64, shape, generator=random) / 8

    def forward(self, total, step):
        return total + (self.weight * self.values.roll(step)).sum()


class Model(nn.Module):
    def __init__(self, device):
        super().__init__()
        random = torch.Generator().manual_seed(dist.get_rank())
        self.layers = nn.ModuleList(Layer(shape, random).to(device) for shape in SHAPES)
        for layer in self.layers:
            layer.values = layer.values.to(device)
        self.start = torch.zeros((), device=device)

    def forward(self, step):
        total = self.start
        for layer in self.layers:
            total = layer(total, step)
        return total


def form_nodes(labels):
    os.environ["GRADWIRE_NODE"] = str(labels[dist.get_rank()])


def replicated(device, group=None, **options):
    return DistributedDataParallel(
        Model(device), process_group=group, bucket_cap_mb=0.01, **options
    )


def sharded(device, mesh):
    model = Model(device)
    for module in (*model.layers, model):
        fully_shard(module, mesh=mesh)
    return model


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.25)


def train(model, optimizer=None, steps=range(STEPS), scaler=None, max_norm=None):
    """Return the weights, and the waits for the device in the steady steps."""
    optimizer = optimizer or sgd(model)
    simulation.take_waits()
    for count, step in enumerate(steps):
        if count == STEADY:
            simulation.take_waits()
        optimizer.zero_grad()
        if scaler is None:
            model(step).backward()
            if max_norm is not None:
                nn.utils.clip_grad_norm_(model.parameters(), max_norm)
            optimizer.step()
        else:
            scaler.scale(model(step)).backward()
            scaler.step(optimizer)
            scaler.update()
    waits = [wait for wait in simulation.take_waits() if wait.thread != "gradwire-staging_0"]
    whole = [getattr(p, "full_tensor", p.detach)() for p in model.parameters()]
    return [tensor.tolist() for tensor in whole], waits
