"""The checkpoints of every release still resume, with the results that the release got."""

import copy

import pytest
import torch
from compatibility import scenarios
from compatibility.releases import since
from gradwire.torch import ShardedOptimizer, merge_optimizer_states, merge_states
from gradwire.torch._compat import has_version
from ranks import run_ranks, successes


def load(files, name, rank):
    return torch.load(files / f"{name}-{rank}.pt", weights_only=True)


def needs_torch(version):
    return pytest.mark.skipif(not has_version(version), reason=f"needs PyTorch {version}")


def same_bits(found, expected):
    return torch.equal(found.view(torch.int32), expected.view(torch.int32))


def resume(rank, world, files, name):
    """Return the specs whose results differ, with the largest difference."""
    different = []
    for spec, (checkpoint, expected) in load(files, name, rank).items():
        state, advance = getattr(scenarios, name)(spec, rank)
        state.load_state_dict(checkpoint)
        found = advance(scenarios.AFTER)
        if name in ("hooks", "nodes", "fsdp"):
            assert state.stats().steps == scenarios.AFTER.stop, spec
        if not same_bits(found, expected):
            different.append((spec, (found - expected).abs().max().item()))
        state.close()
    return different


@since("0.1.0")
def test_hook_checkpoints_resume_with_the_gradients_of_the_release(files):
    assert successes(run_ranks(resume, 2, files, "hooks")) == [[], []]


@since("0.2.0")
@pytest.mark.parametrize(
    ("name", "world"),
    [
        ("nodes", 4),
        ("diloco", 2),
        ("overlapped_diloco", 2),
        ("gossip", 4),
        pytest.param("fsdp", 2, marks=needs_torch("2.9")),
        pytest.param("pipeline", 4, marks=needs_torch("2.13")),
    ],
)
def test_other_checkpoints_resume_with_the_results_of_the_release(files, name, world):
    assert successes(run_ranks(resume, world, files, name)) == [[]] * world


def merge_into_one(rank, world, files, name, old_ranks):
    saved = [load(files, name, old) for old in old_ranks]
    for spec, (checkpoint, _) in saved[0].items():
        if "lossy" in checkpoint:
            checkpoint = merge_states([part[spec][0] for part in saved], 0, 1)
        state, advance = getattr(scenarios, name)(spec, rank)
        state.load_state_dict(checkpoint)
        assert advance(scenarios.AFTER).isfinite().all(), spec
        assert state.stats().steps == scenarios.AFTER.stop, spec
        state.close()


@since("0.1.0")
def test_hook_checkpoints_merge_for_fewer_ranks(files):
    successes(run_ranks(merge_into_one, 1, files, "hooks", [0, 1]))


@since("0.2.0")
def test_the_checkpoints_of_each_nodes_first_rank_merge_for_fewer_nodes(files):
    successes(run_ranks(merge_into_one, 2, files, "nodes", [0, 2]))


def resume_folders(rank, world, files):
    import torch.distributed.checkpoint as dcp

    spec = "topk(keep=0.1)"
    _, expected = load(files, "hooks", rank)[spec]
    state, advance = scenarios.hooks(spec, rank)
    dcp.load({"hook": state}, checkpoint_id=files / "hook-dcp")
    assert same_bits(advance(scenarios.AFTER), expected)
    accelerator, advance = scenarios.accelerated(spec, rank)
    accelerator.load_state(files / "hook-accelerate")
    assert same_bits(advance(scenarios.AFTER), expected)


@since("0.2.0")
@needs_torch("2.9")
def test_hooks_resume_from_distributed_checkpoints_and_those_of_frameworks(files):
    successes(run_ranks(resume_folders, 2, files))


def resume_optimizers(rank, world, files):
    saved = [load(files, "optimizers", r) for r in range(world)]
    for parts in zip(*saved, strict=True):
        own = parts[rank]
        merged = merge_optimizer_states([part["shard"] for part in parts])
        for checkpoint in (own["whole"], own["shard"], merged):
            model = scenarios.Probe().to(own["before"]["weight"].dtype)
            model.load_state_dict(own["before"])
            optimizer = ShardedOptimizer(torch.optim.AdamW, model.parameters(), lr=7.0)
            optimizer.load_state_dict(copy.deepcopy(checkpoint))
            # AdamW's last bit depends on the CPU; lost state would be off by about lr = 0.05.
            found = scenarios.optimize(model, optimizer, rank, scenarios.AFTER)
            torch.testing.assert_close(found, own["after"])


@since("0.1.0")
def test_optimizer_checkpoints_resume_with_the_weights_of_the_release(files):
    successes(run_ranks(resume_optimizers, 2, files))
