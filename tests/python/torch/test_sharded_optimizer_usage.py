"""ShardedOptimizer with PyTorch's own utilities for checkpoints, copies, clipping and scaling."""

import copy
import io
import os
import threading
import warnings

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

import accelerator  # noqa: E402
import gradwire  # noqa: E402
from faults import set_timeout  # noqa: E402
from gradwire.torch import ShardedOptimizer, merge_optimizer_states  # noqa: E402
from ranks import run_ranks, successes  # noqa: E402
from torch import distributed as dist  # noqa: E402
from torch import nn  # noqa: E402
from torch.distributed.algorithms.join import Join  # noqa: E402
from torch.optim import SGD, AdamW  # noqa: E402

from testbed.accelerator import simulation  # noqa: E402


def layers(dtype=torch.float32):
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(7, 11), nn.Linear(11, 5), nn.Linear(5, 1))
    model[1].bias.requires_grad_(False)
    return model.to(dtype)


def make(dtype=torch.bfloat16, optim_class=AdamW, **options):
    model = layers(dtype)
    return model, ShardedOptimizer(optim_class, model.parameters(), lr=0.01, **options)


def make_ddp(optim_class=AdamW):
    """On two ranks its mean has the bits of the mean in rank order."""
    model = nn.parallel.DistributedDataParallel(layers())
    return model, optim_class(model.parameters(), lr=0.01)


def loss_of(model, step):
    random = torch.Generator().manual_seed(10 * step + dist.get_rank())
    x = torch.randn(4, 7, generator=random, device="cpu")
    return model(x.to(next(model.parameters()))).float().square().mean()


def weights(model):
    return [p.tolist() for p in model.parameters()]


def train(model, optimizer, steps=3):
    for step in range(steps):
        loss_of(model, step).backward()
        optimizer.step()
        optimizer.zero_grad()
    return weights(model)


def assert_same_state(found, expected):
    torch.testing.assert_close(found["state"], expected["state"], rtol=0, atol=0)


def pickled(value):
    file = io.BytesIO()
    torch.save(value, file)
    return file.getvalue()


def unpickled(data):
    return torch.load(io.BytesIO(data), weights_only=False)


def from_rank_0(value):
    held = [value]
    dist.broadcast_object_list(held)
    return held[0]


def check_distributed_checkpoint(rank, world, folder):
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint import state_dict as api

    def resume(run, place, options=None, **arguments):
        model, optim = api.get_state_dict(*run, options=options)
        dcp.load({"model": model, "optim": optim}, checkpoint_id=place, **arguments)
        api.set_state_dict(*run, model_state_dict=model, optim_state_dict=optim, options=options)
        return run

    flat = api.StateDictOptions(flatten_optimizer_state_dict=True)
    cases = [
        (torch.float32, AdamW, None),
        (torch.float32, SGD, None),
        (torch.bfloat16, SGD, None),
        (torch.bfloat16, AdamW, flat),
        (torch.bfloat16, AdamW, None),
    ]
    for k, (dtype, optim_class, options) in enumerate(cases):
        untouched, saving, fresh = (make(dtype, optim_class) for _ in range(3))
        assert train(*untouched) == train(*saving)
        model, optim = api.get_state_dict(*saving, options=options)
        assert saving[1].stats().steps == 3
        place, saved = folder / str(k), saving[1].state_dict()
        dcp.save({"model": model, "optim": optim}, checkpoint_id=place)
        assert train(*resume(fresh, place, options)) == train(*saving) == train(*untouched)
        assert_same_state(fresh[1].state_dict(), untouched[1].state_dict())

    pair = dist.new_group([1, 2])
    if rank:
        fewer = resume(make(group=pair), place, process_group=pair)
        assert_same_state(fewer[1].state_dict(), saved)

    full, run = api.StateDictOptions(full_state_dict=True, broadcast_from_rank0=True), make()
    api.set_optimizer_state_dict(*run, {} if rank else copy.deepcopy(optim), options=full)
    assert_same_state(run[1].state_dict(), saved)

    for values in optim["state"].values():  # as plain optimizers and gradwire 0.1 save it
        del values["master"]
    dcp.save({"model": model, "optim": optim}, checkpoint_id=folder / "old")
    run = resume(make(), folder / "old", planner=dcp.DefaultLoadPlanner(allow_partial_load=True))
    api.set_optimizer_state_dict(*saving, optim)
    assert train(*run) == train(*saving)


@pytest.mark.slow
def test_distributed_checkpoints_leave_the_run_unchanged_and_resume_it(tmp_path):
    successes(run_ranks(check_distributed_checkpoint, 3, tmp_path))


def check_saving_on_rank_0(rank, world):
    model, optimizer = make()
    train(model, optimizer)
    with pytest.raises(gradwire.ArgumentError, match="consolidate_state_dict"):
        optimizer.step() if rank else optimizer.state_dict()
    expected = optimizer.state_dict()
    optimizer.consolidate_state_dict()
    optimizer.param_groups[0]["lr"] = 0.5
    if rank == 0:
        assert_same_state(optimizer.state_dict(), expected)
        assert optimizer.state_dict()["param_groups"][0]["lr"] == 0.5
    else:
        with pytest.raises(gradwire.ArgumentError, match="consolidated on another rank"):
            optimizer.state_dict()
    train(model, optimizer)
    assert optimizer.state_dict()["steps"] == 6
    dist.barrier()
    if rank == 0:
        set_timeout(optimizer, 0.1)
        with pytest.raises(gradwire.TransportError, match="every rank must call"):
            optimizer.state_dict()
    dist.barrier()


def check_copies(rank, world):
    for dtype in (torch.float32, torch.bfloat16):
        run = model, optimizer = make(dtype)
        before = train(*run)
        averaged = torch.optim.swa_utils.AveragedModel(model)
        for twin in (averaged, unpickled(pickled(model))):
            if rank == 0:  # a copy of the model alone communicates nothing
                loss_of(twin, 0).backward()
            assert weights(twin) == before
        copies = [copy.deepcopy(run)]
        optimizer.consolidate_state_dict()
        copies.append(unpickled(from_rank_0(None if rank else pickled(run))))
        assert [train(*twin) for twin in copies] == [train(*run)] * 2


def check_clipping(rank, world):
    (plain, reference), (model, optimizer) = make_ddp(SGD), make(torch.float32, SGD)
    warnings.simplefilter("error")
    for step, norm_type in enumerate([2, 1, "inf", 2, 2, 2]):
        for each in (plain, model):
            each.zero_grad()
            loss_of(each, step).backward()
        expected = nn.utils.clip_grad_norm_(plain.parameters(), 0.05, norm_type)
        assert expected > 0.1
        torch.testing.assert_close(optimizer.clip_grad_norm_(0.05, norm_type), expected)
        if step == 3:  # a script may skip the step because of the norm
            continue
        if step == 5:
            for parameter in (plain.module[2].bias, model[2].bias):
                parameter.grad.data.mul_(3.0)
        sent = optimizer.stats().reduce_scatter
        reference.step()
        optimizer.step()
        assert (optimizer.stats().reduce_scatter != sent) == (step == 5)
        # The norms differ by float32 rounding, which may move a weight below 1 by an ulp a step.
        torch.testing.assert_close(weights(model), weights(plain), rtol=0, atol=6 * 2**-24)


def check_grad_scaler(rank, world):
    def run(model, optimizer):
        scaler, scales = torch.amp.GradScaler("cpu", 8.0, growth_interval=2), []
        for step in range(7):
            optimizer.zero_grad()
            factor = torch.inf if (step, rank) in [(1, 0), (4, 1)] else 1.0
            scaler.scale(loss_of(model, step) * factor).backward()
            if step > 2:
                scaler.unscale_(optimizer)
            if step > 3 and isinstance(optimizer, ShardedOptimizer):
                optimizer.clip_grad_norm_(100.0)
            scaler.step(optimizer)
            scaler.update()
            scales.append(scaler.get_scale())
        assert scales == [8, 4, 4, 8, 4, 4, 8]
        return weights(model)

    warnings.simplefilter("error")
    assert run(*make(torch.float32)) == run(*make_ddp())


def check_changing_groups(rank, world):
    def run(model, optimizer):
        train(model, optimizer)
        model.zero_grad()
        optimizer.add_param_group({"params": list(model.parameters())[2:], "weight_decay": 0.5})
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=9)
        for _ in range(3):
            train(model, optimizer, 1)
            scheduler.step()
        optimizer.state.clear()
        return train(model, optimizer)

    plain, model = make_ddp()[0], layers()
    optimizer = ShardedOptimizer(AdamW, model[0].parameters())
    with pytest.raises(gradwire.ArgumentError, match="more than one parameter group"):
        optimizer.add_param_group({"params": model[rank].parameters()})
    assert run(model, optimizer) == run(plain, AdamW(plain.module[0].parameters()))


def check_unusual_parameters(rank, world):
    table = nn.Embedding.from_pretrained(torch.zeros(3, 2), freeze=False, sparse=True)
    optimizer = ShardedOptimizer(SGD, table.parameters(), lr=1.0)
    table.weight.data = torch.zeros(2, 3).T  # as after a change of memory format
    for _ in range(2):
        optimizer.zero_grad()
        table(torch.tensor([rank])).sum().backward()
        optimizer.step()
    assert table.weight.tolist() == [[-1, -1], [-1, -1], [0, 0]]

    ours, plain = (nn.Parameter(torch.tensor(1.0)) for _ in range(2))
    calls = []
    for scalar, optimizer in [(ours, ShardedOptimizer(AdamW, [ours])), (plain, AdamW([plain]))]:
        optimizer.register_state_dict_post_hook(lambda _, state: {**state, "note": 7})
        optimizer.register_load_state_dict_pre_hook(lambda _, state: calls.append(state["note"]))
        for _ in range(2):
            scalar.square().backward()
            optimizer.step()
            optimizer.load_state_dict(optimizer.state_dict())
    assert (ours.item(), calls) == (plain.item(), [7] * 4)


def check_closing(rank, world):
    train(*make_ddp())  # whatever PyTorch itself opens
    before = threading.active_count(), len(os.listdir("/dev/fd"))
    model, optimizer = make()
    train(model, optimizer)
    optimizer.close()
    optimizer.close()
    assert (threading.active_count(), len(os.listdir("/dev/fd"))) == before
    loss_of(model, 0).backward()
    assert optimizer.sharded_state_dict()["steps"] == 3
    with pytest.raises(gradwire.TransportError, match="has been closed"):
        optimizer.step()


@pytest.mark.slow
@pytest.mark.parametrize(
    "check",
    [
        check_saving_on_rank_0,
        check_copies,
        check_clipping,
        check_changing_groups,
        check_unusual_parameters,
        check_closing,
    ],
)
def test_ordinary_training_code_works(check):
    successes(run_ranks(check, 2))


def test_an_overflow_on_one_rank_skips_the_step_and_lowers_the_scale_on_all():
    successes(run_ranks(check_grad_scaler, 2))


def check_device(rank, world, device):
    run = make(max_norm=0.1)
    expected, state = train(*run), run[1].state_dict()
    shards = [None] * world
    dist.all_gather_object(shards, run[1].sharded_state_dict())
    for spec, disable in [("lossless", "0"), ("none", "0"), ("lossless", "1")]:
        os.environ["GRADWIRE_DISABLE"] = disable
        if disable == "1":
            del dist.ProcessGroupGloo
        model = layers(torch.bfloat16).to(device)
        model[0].bias.data.add_(rank)
        simulation.take_collectives()
        with device:  # the default device
            options = {"lr": 0.01, "max_norm": 0.1, "foreach": False}
            optimizer = ShardedOptimizer(AdamW, model.parameters(), spec=spec, **options)
            assert train(model, optimizer) == expected
            assert_same_state(optimizer.state_dict(), state)
            optimizer.load_state_dict(state)
            shards[rank] = optimizer.sharded_state_dict()
            assert_same_state(merge_optimizer_states(shards), state)
        is_plain = spec == "none" or disable == "1"
        assert (optimizer.stats().plain_bytes > 0) == is_plain
        assert bool(simulation.take_collectives()) == is_plain


@pytest.mark.slow
@accelerator.simulated_only
def test_a_device_and_plain_collectives_give_the_same_bits():
    accelerator.run(check_device, 3, backend=accelerator.WITH_GLOO)


def train_unevenly(rank, joins, spec):
    """Rank 0 has 2 of 5 batches. Without Join it goes on with gradients of zero."""
    model, optimizer = make(torch.float32, spec=spec)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    with Join([optimizer], enable=joins):
        for step in range(2 if joins and rank == 0 else 5):
            optimizer.zero_grad()
            factor = float(step < 2) if rank == 0 else torch.inf if step == 3 else 1.0
            scaler.scale(loss_of(model, step) * factor).backward()
            if step % 2 == 0:
                scaler.unscale_(optimizer)
                optimizer.clip_grad_norm_(0.1)
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
    optimizer.close()
    return [p.tolist() for p in model.parameters()]


def check_join(rank, world):
    for spec in ("lossless", "none"):
        assert train_unevenly(rank, True, spec) == train_unevenly(rank, False, spec)
    with pytest.raises(gradwire.ArgumentError, match="divide_by_initial_world_size"):
        Join([make()[1]], divide_by_initial_world_size=False)
    return train_unevenly(rank, True, "topk(keep=0.5,dense_below=0,defaults=plain)")


@pytest.mark.slow
def test_a_rank_without_data_follows_the_others_under_join():
    first, second = successes(run_ranks(check_join, 2))
    assert first == second
