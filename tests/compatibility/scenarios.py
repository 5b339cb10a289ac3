"""The training runs that a release is recorded with, and that the tests resume.

They use only elementwise operations, and factors that are powers of two wherever PyTorch may fuse a
multiplication with an addition. So their results have the same bits on every CPU. The exception is
"blockwise" on a sharded model, which multiplies rounded sums by a matrix.
"""

from functools import partial
from unittest import mock

import gradwire.torch
import torch
import torch.distributed as dist
from gradwire.integrations import accelerate
from gradwire.torch._lossy import local_group
from torch.nn.parallel import DistributedDataParallel

BEFORE, AFTER = range(3), range(3, 5)  # the steps around a checkpoint
#: These specs keep warm starts or thresholds, but no residuals. The keys name the checkpoints.
WARM_STARTS = {
    "powersgd": "powersgd(matrix_rank=2,feedback=false,force=true)",
    "acpsgd": "acpsgd(matrix_rank=2,feedback=false,force=true)",
    "sidco": "sidco(keep=0.1,feedback=false,force=true)",
    "lgreco": "lgreco(method=powersgd(feedback=false,force=true))",
}


def noise(shape, seed):
    """Multiples of 2^-14 with heavy tails, the same on every CPU and in every PyTorch."""
    x = torch.arange(torch.Size(shape).numel()) + 7919 * (seed + 1)
    x = x * x % 65521
    return ((x % 251 - 125) * (x % 127 + 1) / 2**14).view(shape)


class Probe(torch.nn.Module):
    """A model whose gradients are `noise`, so that no result depends on a matrix product."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(noise((16, 24), 100))
        self.bias = torch.nn.Parameter(noise((16,), 101))

    def forward(self, rank, step):
        return sum((p * noise(p.shape, 10 * step + rank)).sum() for p in self.parameters())


class Layers(torch.nn.Module):
    """Two units for FSDP2, with enough matrices for every rank of a node, and padded shards."""

    def __init__(self):
        super().__init__()
        self.first, self.second = Probe(), Probe()
        self.first.wide = torch.nn.Parameter(noise((9, 64), 102))
        self.second.tall = torch.nn.Parameter(noise((41, 12), 103))

    def forward(self, rank, step):
        return self.first(rank, step) + self.second(rank + 4, step)


class Stage(torch.nn.Module):
    def __init__(self, index):
        super().__init__()
        self.weight = torch.nn.Parameter(noise((16, 24), 100 + index))
        self.tied = torch.nn.Parameter(noise((16, 24), 102))

    def forward(self, x):
        return x * self.weight + self.tied


class Accelerator:
    """What gradwire uses of Accelerate's class. The Trainer's checkpoints get the same files."""

    backward = log = scaler = prepare_optimizer = None
    _optimizers = ()

    def register_save_state_pre_hook(self, hook):
        self.save_state = partial(hook, [], [])

    def register_load_state_pre_hook(self, hook):
        self.load_state = partial(hook, [])


def gradients(model, rank, steps):
    found = []
    for step in steps:
        model.zero_grad()
        model(rank, step).backward()
        found += [p.grad.flatten().clone() for p in model.parameters()]
    return torch.cat(found)


def optimize(model, optimizer, rank, steps):
    for step in steps:
        optimizer.zero_grad()
        model(rank, step).backward()
        optimizer.step()
    return {name: tensor.clone() for name, tensor in model.state_dict().items()}


def weights(model, optimizer, rank, steps):
    return torch.cat([x.flatten() for x in optimize(model, optimizer, rank, steps).values()])


def pairs():
    """The node of each rank, for nodes of two ranks."""
    return [rank // 2 for rank in range(dist.get_world_size())]


# Each function below starts a run. It returns the object that has the checkpoint, and a function
# that takes steps and returns their gradients or the final weights.


def hooks(spec, rank, **options):
    model = DistributedDataParallel(Probe())
    return gradwire.torch.attach(model, spec, **options), partial(gradients, model, rank)


projected = warm_starts = hooks  # These runs of `hooks` have files of their own.


def nodes(spec, rank):
    return hooks(spec, rank, local_group=dist.new_subgroups(2)[0])


def shared_nodes(spec, rank):
    """Both ranks of each node hold residuals."""
    return hooks(spec, rank, local_group="auto", nodes=pairs())


def bound(spec, rank, optimizer=torch.optim.SGD):
    """The hook follows an optimizer, so its checkpoint also describes the training loop."""
    model = DistributedDataParallel(Probe())
    options = {"momentum": 0.5} if optimizer is torch.optim.SGD else {}
    optimizer = optimizer(model.parameters(), lr=0.5, **options)

    def advance(steps):
        found = []
        for step in steps:
            found.append(gradients(model, rank, [step]))
            optimizer.step()
        return torch.cat(found)

    return gradwire.torch.attach(model, spec, optimizer=optimizer), advance


def bound_adamw(spec, rank):
    """AdamW turns the method's momentum off, so the error-feedback state has version 2."""
    return bound(spec, rank, torch.optim.AdamW)


def accelerated(spec, rank):
    model, accelerator = DistributedDataParallel(Probe()), Accelerator()
    accelerate.attach(accelerator, model, spec)
    return accelerator, partial(gradients, model, rank)


def fsdp(spec, rank):
    from torch.distributed.fsdp import fully_shard

    model = fully_shard(Probe(), mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))

    def advance(steps):
        model.zero_grad()
        for step in steps:
            model(rank, step).backward()
        return torch.cat([p.grad.to_local().flatten() for p in model.parameters()])

    return gradwire.torch.attach(model, spec), advance


def fsdp_sgd(spec, rank, optimizer=torch.optim.SGD, per_node=None):
    """Error feedback without replicas, by default on two nodes. The hook follows an optimizer."""
    from torch.distributed.fsdp import fully_shard

    world, model = dist.get_world_size(), Layers()
    mesh = dist.init_device_mesh("cpu", (world,))
    for module in (model.first, model.second, model):
        fully_shard(module, mesh=mesh)
    options = {"momentum": 0.5} if optimizer is torch.optim.SGD else {}
    optimizer = optimizer(model.parameters(), lr=0.5, **options)

    def advance(steps):
        found = []
        for step in steps:
            model.zero_grad()
            model(rank, step).backward()
            found += [p.grad.to_local().flatten().clone() for p in model.parameters()]
            optimizer.step()
        return torch.cat(found)

    nodes = [r // (per_node or world // 2) for r in range(world)]
    return gradwire.torch.attach(model, spec, nodes=nodes, optimizer=optimizer), advance


def fsdp_adamw(spec, rank):
    """AdamW turns the method's momentum off."""
    return fsdp_sgd(spec, rank, torch.optim.AdamW)


fsdp_sgd_by_node, fsdp_adamw_by_node = fsdp_sgd, fsdp_adamw  # their names on four ranks


def sliced(spec, rank):
    """The ranks of a node each code some rows of every matrix, as they do in large models."""
    with mock.patch.object(local_group, "_LEAST_SLICED", 256):
        return fsdp_sgd(spec, rank)


def stacks(spec, rank):
    """One parameter is a stack of matrices, such as a layer's experts."""
    probe = Probe()
    probe.experts = torch.nn.Parameter(noise((4, 32, 32), 104))
    model = DistributedDataParallel(probe)
    return gradwire.torch.attach(model, spec), partial(gradients, model, rank)


def hsdp(spec, rank, replicas=2):
    """Each replica is a node."""
    from torch.distributed.fsdp import fully_shard

    world = dist.get_world_size()
    shards = world // replicas
    mesh = dist.init_device_mesh("cpu", (replicas, shards), mesh_dim_names=("replica", "shard"))
    model = fully_shard(Probe(), mesh=mesh)

    def advance(steps):
        found = []
        for step in steps:
            model.zero_grad()
            model(rank, step).backward()
            found += [p.grad.to_local().flatten().clone() for p in model.parameters()]
        return torch.cat(found)

    return gradwire.torch.attach(model, spec, nodes=[r // shards for r in range(world)]), advance


def sharded_optimizer(spec, rank, start=None, **options):
    """start: the model's weights, which the optimizer's checkpoint does not hold."""
    model = Probe()
    if start is not None:
        model.load_state_dict(start)
    optimizer = gradwire.torch.ShardedOptimizer(
        torch.optim.SGD, model.parameters(), spec=spec, lr=0.5, momentum=0.5, **options
    )
    return optimizer, partial(optimize, model, optimizer, rank)


def sharded_optimizer_by_node(spec, rank, start=None):
    return sharded_optimizer(spec, rank, start, local_group="auto", nodes=pairs())


def diloco(spec, rank, **options):
    model = Probe()
    sgd = partial(torch.optim.SGD, lr=0.5, momentum=0.5, nesterov=True)
    inner = sgd(model.parameters())
    optimizer = gradwire.torch.DiLoCo(model, inner, 2, spec, outer_optimizer=sgd, **options)
    return optimizer, partial(weights, model, optimizer, rank)


def overlapped_diloco(spec, rank):
    """Its checkpoint has a round in flight."""
    return diloco(spec, rank, fragments=2, delay=1)


def gossip(spec, rank, dtype=torch.float32):
    model = Probe().to(dtype)
    inner = torch.optim.SGD(model.parameters(), lr=0.5, momentum=0.5)
    optimizer = gradwire.torch.GossipOptimizer(inner, spec)
    return optimizer, partial(weights, model, optimizer, rank)


def bf16_gossip(spec, rank):
    return gossip(spec, rank, torch.bfloat16)


def pipeline(spec, rank):
    """Two replicas of two stages."""
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "pp"))
    replica, index = divmod(rank, 2)
    module = Stage(index)
    stage = PipelineStage(module, index, 2, torch.device("cpu"), group=mesh.get_group("pp"))
    schedule = Schedule1F1B(stage, 2, loss_fn=lambda output, target: (output * target).sum())
    state = gradwire.torch.attach_pipeline(
        schedule, spec, replicate_group=mesh.get_group("dp"), tied=module.tied
    )

    def advance(steps):
        found = []
        for step in steps:
            module.zero_grad()
            inputs, targets = noise((2, 32, 24), 10 * step + replica)
            schedule.step(*[inputs] * stage.is_first, target=targets)
            found += [p.grad.flatten().clone() for p in module.parameters()]
        return torch.cat(found)

    return state, advance
