"""The checkpoints of every release still resume, with the results that the release got."""

import base64
import copy
import io
import itertools
import json

import pytest
import torch
from compatibility import moves, scenarios
from compatibility.releases import RELEASES, REPEATED, checkpoints_since, since
from gradwire._core import LossyArray
from gradwire.torch import ShardedOptimizer, merge_optimizer_states, merge_states
from gradwire.torch._session.padded import unpadded
from ranks import run_ranks, successes

WITH_STATS = ("hooks", "projected", "warm_starts", "bound", "nodes", "shared_nodes", "fsdp", "hsdp")


def load(files, name, rank):
    return torch.load(files / f"{name}-{rank}.pt", weights_only=True)


def same_bits(found, expected):
    return torch.equal(found.view(torch.int32), expected.view(torch.int32))


def same_results(found, expected, name, spec):
    if name in ("fsdp", "hsdp") and spec.startswith("blockwise"):
        # The order of a sum of 32 values below 1 depends on the CPU. Another seed of the rounding
        # changes the results by more than 0.01.
        return torch.allclose(found, expected, rtol=0, atol=32 * 2**-23)
    return same_bits(found, expected)


def resume(rank, world, files, name):
    """Return the specs whose results differ, with the largest difference."""
    different = []
    for spec, (checkpoint, expected) in load(files, name, rank).items():
        state, advance = getattr(scenarios, name)(spec, rank)
        state.load_state_dict(checkpoint)
        found = advance(scenarios.AFTER)
        if name.startswith(WITH_STATS):
            assert state.stats().steps == scenarios.AFTER.stop, spec
        if not same_results(found, expected, name, spec):
            different.append((spec, (found - expected).abs().max().item()))
        state.close()
    return different


@pytest.mark.slow
@checkpoints_since("0.1.0")
def test_hook_checkpoints_resume_with_the_gradients_of_the_release(files):
    assert successes(run_ranks(resume, 2, files, "hooks")) == [[], []]


def training_in(checkpoint):
    if "training" in checkpoint:
        return unpadded(checkpoint["training"]).tobytes()
    return base64.b64decode(json.loads(checkpoint.get("loop", "{}")).get("training", ""))


def finish_learning(rank, world, files, is_converted):
    saved = load(files, "hooks", rank)
    (spec,) = (spec for spec in saved if spec.endswith(",learn=50)"))
    checkpoint, _ = saved[spec]
    state, advance = scenarios.hooks(spec, rank)
    state.load_state_dict(checkpoint)
    if rank == 0 and not is_converted:
        assert training_in(state.state_dict()) == training_in(checkpoint) != b""
    elif rank == 0:
        old = torch.load(io.BytesIO(training_in(checkpoint)), weights_only=True)
        adam = old["optimizer"]["state"].values()
        arrays = [*old["network"].values(), *(values for _, values in old["memory"])]
        arrays += [entry[key] for entry in adam for key in ("exp_avg", "exp_avg_sq")]
        new = training_in(state.state_dict())
        assert adam
        assert all(array.numpy().tobytes() in new for array in arrays)
    assert advance(range(scenarios.AFTER.start, 52)).isfinite().all()
    return state.network


@pytest.mark.slow
@checkpoints_since("0.2.0")
def test_lgc_finishes_the_training_of_the_release(files, release):
    is_converted = RELEASES.index(release) < RELEASES.index("0.9.0")
    first, second = successes(run_ranks(finish_learning, 2, files, is_converted))
    assert first == second != b""


@pytest.mark.slow
@checkpoints_since("0.2.0")
@pytest.mark.parametrize(
    ("name", "world"),
    [
        ("nodes", 4),
        ("diloco", 2),
        ("overlapped_diloco", 2),
        ("gossip", 4),
        ("fsdp", 2),
        ("pipeline", 4),
    ],
)
def test_other_checkpoints_resume_with_the_results_of_the_release(files, name, world):
    assert successes(run_ranks(resume, world, files, name)) == [[]] * world


@pytest.mark.slow
@checkpoints_since("0.3.0")
@pytest.mark.parametrize(
    ("name", "world"),
    [
        ("bound", 2),
        ("shared_nodes", 4),
        ("bf16_gossip", 4),
        ("hsdp", 4),
    ],
)
def test_checkpoints_new_in_0_3_resume_with_the_results_of_the_release(files, name, world):
    assert successes(run_ranks(resume, world, files, name)) == [[]] * world


@pytest.mark.slow
@checkpoints_since("0.6.0")
@pytest.mark.parametrize(
    ("name", "world"),
    [("fsdp_sgd", 2), ("fsdp_adamw", 2), ("fsdp_sgd_by_node", 4), ("fsdp_adamw_by_node", 4)],
)
def test_error_feedback_without_replicas_resumes_as_in_the_release(files, name, world):
    assert successes(run_ranks(resume, world, files, name)) == [[]] * world


@pytest.mark.slow
@checkpoints_since("0.7.0")
@pytest.mark.parametrize(("name", "world"), [("stacks", 2), ("sliced", 4)])
def test_stacks_and_slices_resume_as_in_the_release(files, name, world):
    assert successes(run_ranks(resume, world, files, name)) == [[]] * world


def resume_slots(rank, world, files, name):
    import torch.distributed.checkpoint as dcp

    spec = "dgc(keep=0.1,min_count=0,warmup=0,defaults=tuned)"
    _, expected = load(files, name, rank)[spec]
    state, advance = getattr(scenarios, name)(spec, rank)
    dcp.load({"hook": state}, checkpoint_id=files / f"{name}-dcp")
    assert same_bits(advance(scenarios.AFTER), expected)


@pytest.mark.slow
@checkpoints_since("0.8.0")
def test_states_without_momentum_resume_as_in_the_release(files):
    assert successes(run_ranks(resume, 2, files, "bound_adamw")) == [[], []]


@pytest.mark.slow
@checkpoints_since("0.8.0")
@pytest.mark.parametrize("name", ["bound_adamw", "fsdp_adamw"])
def test_slots_of_bytes_resume_from_distributed_checkpoints(files, name):
    parts = (files / f"{name}-dcp").glob("*.distcp")
    assert sum(part.read_bytes().count(b"GWSLOT01") for part in parts) == 2
    successes(run_ranks(resume_slots, 2, files, name))


def keep_sums(state):
    """Releases up to 0.6 kept the sum of the two saved residuals, where their mean is right."""
    is_optimizer = isinstance(state, ShardedOptimizer)
    for lossy in [state._reducer.lossy.lossy] if is_optimizer else state._lossy_states():
        means = lossy.means
        for name, kind in itertools.product(means.tensors.shapes(), ["residual", "momentum"]):
            if means.state.array(name, LossyArray[kind]).size:
                means.state.writable_array(name, LossyArray[kind])[:] *= 2 / means.place[1]


def on_each_release(first):
    """Only the moves open these distributed checkpoints, so CI runs each distinct one."""
    releases = [name for name in RELEASES[RELEASES.index(first) :] if name not in REPEATED]
    return [*(f"2-{release}" for release in releases), f"4-{RELEASES[-1]}"]


def resume_moved(rank, world, files, release, results=moves.results, recording="moved"):
    adjustments = [keep_sums] if RELEASES.index(release) < RELEASES.index("0.7.0") else []
    found = results(rank, world, files, *adjustments)
    expected = load(files, f"{recording}-to-{world}", rank)
    assert expected
    return [name for name in expected if not same_bits(found[name], expected[name])]


@pytest.mark.slow
@since("0.3.0")
@pytest.mark.parametrize("world", [2, 4])
@pytest.mark.exhaustive(except_for=on_each_release("0.3.0"))
def test_residuals_move_to_other_nodes_and_meshes_as_in_the_release(files, release, world):
    assert successes(run_ranks(resume_moved, world, files, release)) == [[]] * world


@pytest.mark.slow
@since("0.6.0")
@pytest.mark.parametrize("world", [2, 4])
@pytest.mark.exhaustive(except_for=on_each_release("0.6.0"))
def test_residuals_without_replicas_move_to_other_nodes_as_in_the_release(files, release, world):
    different = run_ranks(resume_moved, world, files, release, moves.fsdp_results, "fsdp-moved")
    assert successes(different) == [[]] * world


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


@pytest.mark.slow
@since("0.1.0")
@pytest.mark.exhaustive(except_for=["0.1.0", RELEASES[-1]])
def test_hook_checkpoints_merge_for_fewer_ranks(files):
    successes(run_ranks(merge_into_one, 1, files, "hooks", [0, 1]))


@pytest.mark.slow
@since("0.2.0")
@pytest.mark.exhaustive(except_for=["0.2.0", RELEASES[-1]])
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


@pytest.mark.slow
@checkpoints_since("0.2.0")
def test_hooks_resume_from_distributed_checkpoints_and_those_of_frameworks(files):
    successes(run_ranks(resume_folders, 2, files))


@pytest.mark.slow
@checkpoints_since("0.14.0")
@pytest.mark.parametrize("name", ["projected", "warm_starts"])
def test_projections_and_warm_starts_resume_as_in_the_release(files, name):
    assert successes(run_ranks(resume, 2, files, name)) == [[], []]


def resume_warm_starts(rank, world, files):
    recorded = load(files, "warm_starts", rank)
    for name, spec in scenarios.WARM_STARTS.items():
        accelerator, advance = scenarios.accelerated(spec, rank)
        accelerator.load_state(files / f"{name}-accelerate")
        assert same_bits(advance(scenarios.AFTER), recorded[spec][1]), name


@pytest.mark.slow
@checkpoints_since("0.14.0")
def test_warm_starts_resume_from_the_checkpoints_of_frameworks(files):
    successes(run_ranks(resume_warm_starts, 2, files))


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


@pytest.mark.slow
@checkpoints_since("0.1.0")
def test_optimizer_checkpoints_resume_with_the_weights_of_the_release(files):
    successes(run_ranks(resume_optimizers, 2, files))


def resume_lossy_optimizers(rank, world, files, name):
    saved = [load(files, name, r) for r in range(world)]
    for spec, own in saved[rank].items():
        merged = merge_optimizer_states([part[spec]["shard"] for part in saved])
        for checkpoint in (own["whole"], own["shard"], merged):
            optimizer, advance = getattr(scenarios, name)(spec, rank, own["before"])
            optimizer.load_state_dict(copy.deepcopy(checkpoint))
            found = advance(scenarios.AFTER)
            assert all(same_bits(found[key], x) for key, x in own["after"].items()), spec
            optimizer.close()


@pytest.mark.slow
@checkpoints_since("0.3.0")
@pytest.mark.parametrize(
    ("name", "world"), [("sharded_optimizer", 2), ("sharded_optimizer_by_node", 4)]
)
def test_lossy_optimizer_checkpoints_resume_with_the_weights_of_the_release(files, name, world):
    successes(run_ranks(resume_lossy_optimizers, world, files, name))
