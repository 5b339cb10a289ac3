"""A pickle or copy of a front end's object continues the job, or is refused when it is made."""

import copy
import pickle
from functools import partial

import pytest
import torch
import torch.distributed as dist
from gradwire import ArgumentError
from gradwire.torch import (
    DiLoCo,
    GossipOptimizer,
    ShardedOptimizer,
    attach,
    attach_pipeline,
    merge_optimizer_states,
)
from ranks import run_ranks, successes
from torch import nn
from torch.nn.parallel import DistributedDataParallel


def layer():
    torch.manual_seed(0)
    return nn.Linear(96, 96)


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def train(model, optimizer):
    torch.manual_seed(dist.get_rank())
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.randn(8, 96)).square().mean().backward()
        optimizer.step()
    return [p.tolist() for p in model.parameters()]


def sharded_state():
    from torch.distributed.fsdp import fully_shard

    return attach(fully_shard(layer()), "lossless")


def pipeline_state():
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

    stage = PipelineStage(layer(), dist.get_rank(), 2, torch.device("cpu"))
    return attach_pipeline(ScheduleGPipe(stage, 2, loss_fn=nn.functional.mse_loss))


def check_refusals(rank, world):
    model = layer()
    objects = [
        DiLoCo(model, sgd(model)),
        GossipOptimizer(sgd(layer())),
        sharded_state(),
        pipeline_state(),
    ]
    for found in objects:
        for make in (pickle.dumps, copy.deepcopy):
            with pytest.raises(ArgumentError, match=rf"{type(found).__name__}.*state_dict\(\)"):
                make(found)

    saved = pickle.dumps(model)
    assert b"gradwire" not in saved
    for twin in (pickle.loads(saved), copy.deepcopy(model)):
        twin.load_state_dict(model.state_dict())


def test_objects_that_cannot_resume_are_not_pickled_or_copied():
    successes(run_ranks(check_refusals, 2))


def check_sharded_optimizer(rank, world):
    for spec in ("lossless", "topk"):
        model = layer()
        make = partial(ShardedOptimizer, torch.optim.AdamW, spec=spec)
        run = model, optimizer = model, make(model.parameters())
        train(*run)
        twins = [copy.deepcopy(copy.deepcopy(run))]
        if world == 1:
            twins.append(pickle.loads(pickle.dumps(run)))
        else:
            with pytest.raises(ArgumentError, match="consolidate_state_dict"):
                pickle.dumps(run)

        shards = [None] * world
        dist.all_gather_object(shards, twins[0][1].sharded_state_dict())
        train(*(older := copy.deepcopy(run)))
        twins.append(loaded := copy.deepcopy(older))
        loaded[0].load_state_dict(model.state_dict())
        loaded[1].load_state_dict(merge_optimizer_states(shards))

        optimizer.consolidate_state_dict()
        if rank:
            with pytest.raises(ArgumentError, match="to=-1"):
                pickle.dumps(run)
        dist.broadcast_object_list(held := [None if rank else pickle.dumps(run)])
        optimizer.consolidate_state_dict(to=-1)
        twins += map(pickle.loads, [held[0], pickle.dumps(run)])
        expected = train(*run)
        assert [train(*twin) == expected for twin in twins] == [True] * len(twins), spec


@pytest.mark.parametrize("world", [1, 2])
def test_every_pickle_and_copy_of_a_sharded_optimizer_resumes_bit_for_bit(world):
    successes(run_ranks(check_sharded_optimizer, world))


def check_hook_state(rank, world):
    model, resumed = DistributedDataParallel(layer()), DistributedDataParallel(layer())
    optimizers = sgd(model), sgd(resumed)
    state = attach(model, "topk", optimizer=optimizers[0])
    train(model, optimizers[0])
    resumed.load_state_dict(model.state_dict())
    other = attach(resumed, "topk", optimizer=optimizers[1])
    other.load_state_dict(pickle.loads(pickle.dumps(state)))
    assert train(resumed, optimizers[1]) == train(model, optimizers[0])


def test_the_pickle_of_a_hook_state_is_its_state_dict():
    successes(run_ranks(check_hook_state, 2))
