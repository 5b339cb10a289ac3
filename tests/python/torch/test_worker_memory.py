"""The host memory that gradwire adds to a node's ranks, and how much of it their workers inherit.

Figures are bytes per parameter and node. Each is the slope between two depths of a model, which
leaves out fixed costs, less the slope without gradwire. ``pytest -s`` prints them.
"""

import ctypes
import gc
import multiprocessing
import os
import re
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from gradwire.torch import (
    DiLoCo,
    GossipOptimizer,
    ShardedOptimizer,
    attach,
    attach_pipeline,
    register_backend,
)
from gradwire.torch._comm.link import Link, Window
from gradwire.torch._loop import passes
from ranks import run_ranks, successes
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

LIBC = ctypes.CDLL(None)
M_MMAP_THRESHOLD = -3

pytestmark = [
    pytest.mark.skipif(not hasattr(LIBC, "malloc_trim"), reason="needs glibc"),
    pytest.mark.timeout(600),
    pytest.mark.slow,
]

NODES, PER_NODE, WIDTH, SHALLOW, DEEP = 2, 2, 384, 4, 28
DGC = "dgc(warmup=0)"

#: The float32 copies of the model that a node's ranks hold, and those that their workers inherit.
COPIES = {
    "DDP": (1, 0),  # residuals
    "FSDP2": (2, 0),  # residuals and gathered weights
    "HSDP": (1, 0),  # residuals
    "ShardedOptimizer": (2, 0),  # residuals and gathered weights
    "pipeline": (1, 0),  # residuals
    "gossip": (4 * PER_NODE, 0),  # each rank's values, estimates and float64 sums
    # Besides residuals, each rank has global weights and their momentum, which a script can hold.
    "DiLoCo": (1 + 2 * PER_NODE, 2 * PER_NODE),
}


class Layers(torch.nn.ModuleList):
    def __init__(self, depth):
        torch.manual_seed(0)
        super().__init__(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(depth))

    def forward(self, x):
        return sum(layer(x) for layer in self)


def pipeline_job(mesh, depth, compresses):
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

    register_backend()
    group, _ = dist.new_subgroups(PER_NODE, backend="gradwire")
    model = Layers(depth // PER_NODE)
    stage = PipelineStage(model, group.rank(), PER_NODE, torch.device("cpu"), group=group)
    schedule = ScheduleGPipe(stage, 2, torch.nn.functional.mse_loss)
    if compresses:
        spec = "optimus(matrix_rank=2,replica_rank=2,stages=1,start=0)"
        attach_pipeline(schedule, spec, replicate_group=mesh.get_group("across"))

    def backward(x):
        return schedule.step(x) if stage.is_first else schedule.step(target=x)

    return backward, torch.optim.AdamW(model.parameters())


def new_job(front_end, mesh, depth, compresses):
    """Return a function that computes the gradients of a batch, and the optimizer."""
    if front_end == "pipeline":
        return pipeline_job(mesh, depth, compresses)
    model = Layers(depth)
    if front_end in ("FSDP2", "HSDP"):
        for module in (*model, model):
            fully_shard(module, mesh=mesh if front_end == "HSDP" else None)
    elif front_end in ("DDP", "DiLoCo"):
        group = mesh.get_group("inside") if front_end == "DiLoCo" else None
        model = DistributedDataParallel(model, process_group=group)
    optimizer = torch.optim.AdamW(model.parameters())
    if front_end == "ShardedOptimizer" and not compresses:
        optimizer = torch.optim.AdamW(list(model.parameters())[:: NODES * PER_NODE])
        optimizer.zero_grad = model.zero_grad  # It has only a rank's share of the parameters.
    elif front_end == "ShardedOptimizer":
        optimizer = ShardedOptimizer(
            torch.optim.AdamW, model.parameters(), spec=DGC, local_group="auto"
        )
    elif compresses and front_end == "DiLoCo":
        outer = partial(torch.optim.SGD, lr=0.7, momentum=0.9)
        optimizer = DiLoCo(model, optimizer, 1, "topk", outer_optimizer=outer)
    elif compresses and front_end == "gossip":
        optimizer = GossipOptimizer(optimizer)
    elif compresses:
        options = {"DDP": {"local_group": "auto"}, "FSDP2": {"gather": "delta"}, "HSDP": {}}
        attach(model, DGC, optimizer=optimizer, **options[front_end])
    return lambda x: model(x).square().mean().backward(), optimizer


def anonymous_bytes(_=None):
    (kib,) = re.findall(r"\nAnonymous:\s+(\d+)", Path("/proc/self/smaps_rollup").read_text())
    return 1024 * int(kib)


def memory_of_rank_and_worker():
    """A worker's includes the pages that it still shares, since a step may rewrite any of them."""
    gc.collect()
    LIBC.malloc_trim(0)
    (of_worker,) = torch.utils.data.DataLoader(
        [0], num_workers=1, collate_fn=anonymous_bytes, multiprocessing_context="fork"
    )
    return torch.tensor([anonymous_bytes(), of_worker])


def measure(rank, world, front_end):
    assert LIBC.mallopt(M_MMAP_THRESHOLD, 2**16)  # Freed tensors then leave the resident memory.
    multiprocessing.current_process().daemon = False  # Otherwise it may have no children.
    gc.freeze()  # Collections then skip the objects of imported modules.
    passes._CHEAP_COPIES = 0, 0  # Small models would have a spare copy of their residuals.
    # Message buffers grow up to a multiple of the window, which even the shallow model must fill.
    Link.window = lambda _: Window(in_flight_bytes=2**16, segment_bytes=2**16)
    os.environ["GRADWIRE_NODE"] = str(rank // PER_NODE)
    mesh = dist.init_device_mesh("cpu", (NODES, PER_NODE), mesh_dim_names=("across", "inside"))
    jobs, totals = [], [0]

    def growth(depth, compresses):
        jobs.append(new_job(front_end, mesh, depth, compresses))
        backward, optimizer = jobs[-1]
        for _ in range(2):
            backward(torch.randn(2, WIDTH))
            optimizer.step()
            optimizer.zero_grad()
        dist.barrier()
        totals.append(memory_of_rank_and_worker())
        return totals[-1] - totals[-2]

    growth(SHALLOW, True)  # The first job pays for what a process sets up once.
    plain, compressed = (growth(DEEP, on) - growth(SHALLOW, on) for on in (False, True))
    dist.all_reduce(extra := compressed - plain)
    return (extra / NODES / ((DEEP - SHALLOW) * WIDTH**2)).tolist()


@pytest.mark.parametrize("front_end", COPIES)
@pytest.mark.exhaustive(except_for=["DDP", "DiLoCo"])
def test_ranks_and_their_forked_workers_hold_only_the_documented_copies(front_end):
    found = successes(run_ranks(measure, NODES * PER_NODE, front_end, limit_s=500))[0]
    print(front_end, [round(size, 1) for size in found])
    # Half a copy tells each count from the next, and covers messages and bookkeeping.
    assert found == pytest.approx([4 * copies for copies in COPIES[front_end]], abs=2)
