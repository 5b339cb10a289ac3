"""Lossy gradients under HSDP, FSDP2 and ShardedOptimizer."""

import math

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from gradwire import GradwireError
from gradwire.integrations._attachment import Attachment
from gradwire.torch import Rule, ShardedOptimizer, attach, merge_optimizer_states
from ranks import run_ranks, successes
from sharded_training import (
    ADAM,
    SGD,
    Model,
    check_overflow,
    data_parallel,
    loss_of,
    mesh_of,
    prepared,
    shard,
    spoil_first_shard,
    train,
    weights,
)
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict


def check_like_ddp(rank, world):
    mesh, rules = mesh_of(world, 1), [Rule("first.*", spec="topk"), Rule("last.*", spec="none")]
    for spec, kind, options in [
        ("topk", ADAM, {}),  # with delay compensation
        ("dgc(warmup=2)", SGD, {}),  # which takes the optimizer's momentum over
        ("qsgd", SGD, {"rules": rules}),
    ]:
        expected = train(*prepared(data_parallel(), spec, kind, **options)[:2], range(5))
        model, optimizer, state = prepared(shard(Model(), mesh), spec, kind, **options)
        assert torch.equal(train(model, optimizer, range(5)), expected), spec
        assert state.stats().size_fraction < 0.5
    assert state.plan()["first.weight"].startswith("topk")
    # DDP subtracts the earlier mean from its bucket, which rounds: 1e-7 of a gradient per step.
    spec = "dgc(keep=0.5,defaults=plain)"
    expected = train(*prepared(data_parallel(), spec, SGD)[:2], range(2), 2)
    found = train(*prepared(shard(Model(), mesh), spec, SGD)[:2], range(2), 2)
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-6)

    # The sampled threshold of dgc is seeded by the name, which differs.
    for spec, (kind, options) in [("topk", ADAM), ("dgc(warmup=2,exact=true)", SGD)]:
        expected = train(*prepared(data_parallel(), spec, (kind, options))[:2], range(5))
        optimizer = ShardedOptimizer(kind, (model := Model()).parameters(), spec=spec, **options)
        assert torch.equal(train(model, optimizer, range(5)), expected), spec


@pytest.mark.slow
def test_hsdp_and_the_sharded_optimizer_train_as_ddp_does():
    successes(run_ranks(check_like_ddp, 2))


def check_hybrid(rank, world, folder):
    mesh, spec = mesh_of(2, 2), "topk(values=f32)"
    model, optimizer, state = prepared(shard(Model(), mesh), spec)
    train(model, optimizer, range(2))
    saved = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
    dcp.save({**saved, "gradwire": state}, checkpoint_id=folder)
    expected = train(model, optimizer, range(2, 4))
    everywhere = [torch.empty_like(expected) for _ in range(world)]
    dist.all_gather(everywhere, expected)
    assert all(torch.equal(other, expected) for other in everywhere)
    assert state.stats().lossy.elements < 0.55 * 4 * len(expected)  # a shard in each step

    model, optimizer, state = prepared(shard(Model(), mesh), spec)
    saved = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
    saved["optimizer"]["state"].pop("unused")
    dcp.load({**saved, "gradwire": state}, checkpoint_id=folder)
    saved["optimizer"]["state"]["unused"] = {}
    loaded = {"model_state_dict": saved["model"], "optim_state_dict": saved["optimizer"]}
    set_state_dict(model, optimizer, **loaded)
    assert torch.equal(train(model, optimizer, range(2, 4)), expected)

    assert torch.equal(check_overflow(*prepared(shard(Model(), mesh), spec)), expected)
    spoil_first_shard(model)
    with pytest.raises(GradwireError, match="of the gradient is"):
        loss_of(model, 5).backward()
    dist.barrier()


@pytest.mark.slow
def test_hsdp_resumes_skips_an_overflow_in_all_shards_and_raises_without_scaling(tmp_path):
    successes(run_ranks(check_hybrid, 4, tmp_path))


def gradient_of(model):
    model.zero_grad()
    loss_of(model, 0).backward()
    return model.second.weight.grad.full_tensor()


def check_scatter(rank, world):
    mesh, nodes = mesh_of(world), [0, 0, 1, 1]
    exact = gradient_of(shard(Model(256), mesh))
    sent = {}
    for spec in ("lossless(coder=stored)", "qsgd"):
        model = shard(Model(256), mesh)
        state = attach(model, spec, nodes=nodes, local_group=None if spec == "qsgd" else "auto")
        loss = loss_of(model, 0)
        model.set_reshard_after_forward(False)
        loss.backward()
        loss, before = loss_of(model, 0), state.stats().between_nodes.sent_bytes
        loss.backward()
        dist.all_reduce(total := torch.tensor(state.stats().between_nodes.sent_bytes - before))
        sent[spec] = int(total)
    assert sent["qsgd"] < 0.2 * sent["lossless(coder=stored)"]  # vectors are 1 % and exact
    errors = torch.stack([gradient_of(model) - exact for _ in range(16)])
    assert 0 < errors[0].norm() < exact.norm()
    assert errors.mean(0).norm() < 0.3 * errors[0].norm()  # 1 / sqrt(16) if it is unbiased
    assert check_overflow(model, torch.optim.SGD(model.parameters(), 0.01), state).isfinite().all()


@pytest.mark.slow
def test_fsdp2_scatters_unbiased_quantized_gradients():
    successes(run_ranks(check_scatter, 4))


def check_optimizer(rank, world):
    def make(spec, group=None, **options):
        parameters = (model := Model()).parameters()
        return model, ShardedOptimizer(
            torch.optim.AdamW, parameters, spec=spec, group=group, lr=0.01, **options
        )

    for spec in ("qsgd", "topk(values=f32)"):
        model, optimizer = make(spec)
        train(model, optimizer, range(2))
        start = {name: tensor.clone() for name, tensor in model.state_dict().items()}
        shards = [None] * world
        dist.all_gather_object(shards, optimizer.sharded_state_dict())
        states = [optimizer.state_dict(), merge_optimizer_states(shards), shards[rank]]
        expected = train(model, optimizer, range(2, 4))
        assert optimizer.stats().lossy.elements > 0
        for saved in states:
            model, optimizer = make(spec)
            model.load_state_dict(start)
            optimizer.load_state_dict(saved)
            assert torch.equal(train(model, optimizer, range(2, 4)), expected), spec
        model, optimizer = make(spec, dist.new_subgroups(1)[0])
        optimizer.load_state_dict(states[0])
        assert train(model, optimizer, range(1)).isfinite().all()

    scaler = torch.amp.GradScaler("cpu", init_scale=1024.0)
    model, optimizer = make(spec, scaler=scaler)
    for step in (0, 1, 77, 2, 3):
        optimizer.zero_grad()
        factor = math.inf if (step, rank) == (77, 1) else 1.0
        scaler.scale(factor * loss_of(model, step)).backward()
        scaler.step(optimizer)
        scaler.update()
    assert scaler.get_scale() == 512
    assert torch.equal(weights(model), expected)


@pytest.mark.slow
def test_the_sharded_optimizer_resumes_and_follows_a_grad_scaler():
    successes(run_ranks(check_optimizer, 2))


def check_files(rank, world, folder):
    attachment, model = Attachment("topk", {}), shard(Model(), mesh_of(world, 1))
    attachment.attach(model)
    attachment.load(folder)
    train(model, torch.optim.SGD(model.parameters(), 0.01), range(1))
    dist.barrier()
    attachment.save(folder)
    return attachment.state.stats().steps


@pytest.mark.slow
def test_the_integrations_files_resume_on_other_numbers_of_ranks(tmp_path):
    for steps, world in enumerate((2, 3, 2), 1):
        assert successes(run_ranks(check_files, world, tmp_path)) == [steps] * world
