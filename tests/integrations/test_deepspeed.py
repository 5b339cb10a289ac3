"""DeepSpeed's ZeRO on the "gradwire" backend, with the real package on CPU ranks."""

import os
import sys
from pathlib import Path

import gradwire.torch
import pytest
import torch
import torch.distributed as dist
from guides import run_guide
from lossy_training import batch, make_module
from ranks import run_ranks, successes

# Not in .venv, where Accelerate and the Trainer would import it in every other test.
PACKAGES = Path(__file__).parents[2] / "build" / "deepspeed"


def losses(deepspeed, rank, stage):
    config = {
        "train_micro_batch_size_per_gpu": 16,
        "zero_optimization": {
            "stage": stage,
            "reduce_bucket_size": 4000,
            "stage3_param_persistence_threshold": 0,
        },
    }
    model = make_module()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)
    found = []
    for step in range(4):
        x, y = batch(rank, step)
        loss = (engine(x) - y).square().mean()
        engine.backward(loss)
        engine.step()
        found.append(loss.item())
    engine.destroy()
    return found


def train(rank, world, backend):
    sys.path.append(str(PACKAGES))
    os.environ.update(DS_ACCELERATOR="cpu", RANK=str(rank), LOCAL_RANK=str(rank))
    os.environ.update(WORLD_SIZE=str(world))
    if backend == "gradwire":
        gradwire.torch.register_backend(min_bytes=256)
        store = dist.PrefixStore("again", dist.distributed_c10d._get_default_store())
        first = dist.group.WORLD
        dist.barrier()
        dist.destroy_process_group()
        dist.init_process_group("gradwire", store=store, rank=rank, world_size=world)
        del first
    import deepspeed

    # Its shared-memory all-reduce would be compiled at the first use, and bypass the backend.
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    found = []
    for stage in (1, 2, 3):
        groups = dist.distributed_c10d._world.pg_map
        before = sent_bytes(groups)
        found.append(losses(deepspeed, rank, stage))
        assert (sent_bytes(groups) > before) == (backend == "gradwire")
    return found


def sent_bytes(groups):
    return sum(group.stats().sent_bytes for group in groups if hasattr(group, "stats"))


@pytest.mark.timeout(300)
@pytest.mark.skipif(not PACKAGES.exists(), reason="needs scripts/setup.sh integrations")
def test_zero_1_to_3_give_the_losses_of_gloo():
    expected = successes(run_ranks(train, 2, "gloo"))
    assert all(stage[-1] < stage[0] for stage in expected[0])
    assert successes(run_ranks(train, 2, "gradwire")) == expected


@pytest.mark.timeout(300)
@pytest.mark.skipif(not PACKAGES.exists(), reason="needs scripts/setup.sh integrations")
def test_the_guides_script_compresses(tmp_path):
    before = f"import os, sys; sys.path.append({str(PACKAGES)!r})\n"
    before += "os.environ['DS_ACCELERATOR'] = 'cpu'\n"
    after = "totals = [group.stats() for group in dist.distributed_c10d._world.pg_map]\n"
    after += "print(sum(t.sent_bytes for t in totals), sum(t.original_bytes for t in totals))\n"
    for text in run_guide("backend#DeepSpeed", tmp_path, before, after):
        sent, original = map(int, text.split()[-2:])
        assert 0 < sent < 0.95 * original
