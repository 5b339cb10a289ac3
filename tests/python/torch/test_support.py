"""Every cell of the manual's table of spec by front end, and the declarations behind it."""

import contextlib
import warnings

import gradwire
import pytest
import torch
import torch.distributed as dist
from gradwire import ArgumentError, _core
from gradwire.torch._config.support import FRONT_ENDS, check_support, is_supported
from ranks import run_ranks, successes
from torch import nn

from testbed.specs import spec_of
from tools import support_table

WIDTH = 72  # a matrix then has more elements than any method exempts


def layer():
    torch.manual_seed(0)
    return nn.Linear(WIDTH, WIDTH)


def batch():
    return torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(dist.get_rank()))


def loss_of(output, target=0):
    return (output - target).square().mean()


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def local_weights(model):
    tensors = [p.to_local() if hasattr(p, "to_local") else p for p in model.parameters()]
    return torch.cat([tensor.detach().flatten() for tensor in tensors])


def step(model, optimizer, state, backward=None):
    """Return whether a step moved the weights to finite values."""
    with contextlib.closing(state):
        before = local_weights(model)
        backward() if backward else loss_of(model(batch())).backward()
        optimizer.step()
        after = local_weights(model)
    return bool(after.isfinite().all()) and not torch.equal(before, after)


def attached(model, spec):
    optimizer = sgd(model)
    return step(model, optimizer, gradwire.torch.attach(model, spec, optimizer=optimizer))


def ddp(spec, _):
    return attached(nn.parallel.DistributedDataParallel(layer()), spec)


def fsdp1(spec, _):
    wrap = torch.distributed.fsdp.FullyShardedDataParallel
    return attached(wrap(layer(), device_id=torch.device("cpu")), spec)


def fsdp2(spec, meshes):
    return attached(torch.distributed.fsdp.fully_shard(layer(), mesh=meshes["flat"]), spec)


def hsdp(spec, meshes):
    return attached(torch.distributed.fsdp.fully_shard(layer(), mesh=meshes["hybrid"]), spec)


def sharded_optimizer(spec, _):
    model = layer()
    optimizer = gradwire.torch.ShardedOptimizer(
        torch.optim.SGD, model.parameters(), spec=spec, lr=0.1
    )
    return step(model, optimizer, optimizer)


def backend(spec, _):
    gradwire.torch.register_backend(spec, min_bytes=1)
    model = nn.parallel.DistributedDataParallel(
        layer(), process_group=dist.new_group(backend="gradwire")
    )
    return step(model, sgd(model), contextlib.ExitStack())


def diloco(spec, _):
    model = layer()
    optimizer = gradwire.torch.DiLoCo(model, sgd(model), sync_every=1, spec=spec)
    return step(model, optimizer, optimizer)


def gossip(spec, _):
    model = layer()
    optimizer = gradwire.torch.GossipOptimizer(sgd(model), spec)
    return step(model, optimizer, optimizer)


def pipeline(spec, _):
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

    model, rank = layer(), dist.get_rank()
    schedule = ScheduleGPipe(PipelineStage(model, rank, 2, torch.device("cpu")), 2, loss_fn=loss_of)
    state = gradwire.torch.attach_pipeline(schedule, spec)

    def backward():
        schedule.step(batch()) if rank == 0 else schedule.step(target=batch())

    return step(model, sgd(model), state, backward)


TRAINERS = {
    "DDP": ddp,
    "FSDP1": fsdp1,
    "FSDP2": fsdp2,
    "HSDP": hsdp,
    "ShardedOptimizer": sharded_optimizer,
    "backend": backend,
    "DiLoCo": diloco,
    "gossip": gossip,
    "pipeline": pipeline,
}


def run_cells(rank, world):
    warnings.simplefilter("ignore")
    meshes = {
        "flat": dist.init_device_mesh("cpu", (world,)),
        "hybrid": dist.init_device_mesh("cpu", (world, 1), mesh_dim_names=("replicas", "shards")),
    }
    cells = {}
    for front_end in FRONT_ENDS:
        for spec in support_table.table_specs():
            try:
                cells[front_end, spec] = TRAINERS[front_end](spec_of(spec), meshes)
            except ArgumentError as error:
                cells[front_end, spec] = str(error)
    return cells


@pytest.mark.slow
def test_a_supported_cell_trains_and_any_other_is_refused():
    for cells in successes(run_ranks(run_cells, 2)):
        for (front_end, spec), result in cells.items():
            if is_supported(spec, front_end):
                assert result is True, (front_end, spec, result)
            else:
                assert spec.partition("(")[0] in str(result), (front_end, spec, result)


def test_the_manual_has_the_current_table():
    for page, updated in support_table.updated_pages().items():
        assert page.read_text(encoding="utf-8") == updated, "run python -m tools.support_table"


@pytest.mark.parametrize(
    ("spec", "state", "size"),
    [
        ("lossless", "none", 0),
        ("qsgd", "none", 0),
        ("qsgd(feedback=true)", "tensor", 4),
        ("randomk", "tensor", 4),
        ("randomk(unbiased=true)", "none", 0),
        ("topk(feedback=false,force=true)", "none", 0),
        ("dgc", "tensor", 8),
        ("onebit(feedback=false,force=true)", "shard", 4),
        ("auto(method=qsgd)", "none", 0),
        ("lgreco(method=powersgd)", "tensor", 4),
    ],
)
def test_the_declared_state_follows_the_parameters(spec, state, size):
    info = _core.describe_spec(spec)
    assert (info.state, info.state_bytes) == (state, size)


def test_a_refusal_also_of_a_rule_names_the_alternatives():
    for spec, rules in [("sgc", []), ("lossless", ["qsgd", "sgc"])]:
        with pytest.raises(ArgumentError, match=r"drift apart.*takes .*qsgd.*with DDP"):
            check_support(spec, "FSDP2", rules)
