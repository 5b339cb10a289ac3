"""DiLoCo on real ranks, against a plain PyTorch statement of the algorithm."""

import copy
import io
import os
import threading
from functools import partial

import accelerator
import gradwire
import pytest
import torch
import torch.distributed as dist
from gradwire import ArgumentError, GradwireError, TransportError
from gradwire.torch import DiLoCo, Rule, _compat
from ranks import run_ranks, successes
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from training_loop import take_steps

NESTEROV = partial(torch.optim.SGD, lr=0.7, momentum=0.9, nesterov=True)
SPARSE = "sparseloco(keep=0.1,dense_below=0,defaults=plain)"
OVERLAPPED = {"sync_every": 4, "fragments": 2, "delay": 2}


def network(seed=0, middle=nn.Identity):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(32, 40), middle(40), nn.Tanh(), nn.Linear(40, 1))


def adam(model):
    return torch.optim.AdamW(model.parameters(), lr=0.01)


def wrap(model, sync_every=2, spec="lossless", **options):
    return model, DiLoCo(model, adam(model), sync_every, spec, **options)


def loss_of(model, step):
    generator = torch.Generator().manual_seed(100 * step + dist.get_rank())
    p = next(model.parameters())
    x = torch.randn(8, 32, generator=generator, device="cpu").to(p.device, p.dtype)
    return (model(x) - x[:, :1]).abs().mean()


def train(model, optimizer, *steps):
    take_steps(optimizer, partial(loss_of, model), range(*steps))


def local(tensor):
    return tensor.detach().to_local() if hasattr(tensor, "to_local") else tensor.detach()


def bits(model):
    tensors = [local(t).cpu().reshape(-1) for t in model.state_dict().values()]
    return [t.view(torch.uint8).numpy().tobytes() for t in tensors if t.numel()]


def gather(value, group=None):
    values = [None] * dist.get_world_size(group)
    dist.all_gather_object(values, value, group)
    return values


def is_replicated(model, group=None):
    return all(other == bits(model) for other in gather(bits(model), group))


def saved(optimizer):
    torch.save(optimizer.state_dict(), file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()))


def plain_diloco(model, steps, sync_every=2, phases=(0,) * 4, delay=0, group=None, spec=None):
    """phases: the step modulo sync_every after which each parameter is sent."""
    inner = adam(model)
    weights = [local(p).clone() for p in model.parameters()]
    outer, residuals, arriving = NESTEROV(weights), [torch.zeros_like(w) for w in weights], {}
    for step in range(1, steps + 1):
        train(model, inner, step - 1, step)
        for k, p in enumerate(map(local, model.parameters())):
            if step % sync_every == phases[k]:
                gradient = weights[k] - p
                if spec and p.dim() == 2:
                    total = gradient + 0.5 * residuals[k]
                    frame = gradwire.compress(total.numpy(), method=spec)
                    gradient = torch.tensor(gradwire.decompress(frame))
                    residuals[k] = total - gradient
                gradients = gather(gradient, group)
                arriving[k, step + delay] = sum(gradients) * (1 / len(gradients)), p.clone()
            if (k, step) in arriving:
                weights[k].grad, sent = arriving[k, step]
                outer.step()
                outer.zero_grad()
                p.copy_(weights[k] + (p - sent))
    return bits(model)


def check_algorithm(rank, world):
    model, optimizer = wrap(network(seed=rank))
    train(model, optimizer, 3)
    assert not is_replicated(model)
    train(model, optimizer.optimizer, 3, 6)
    assert bits(model) == plain_diloco(network(), 6)
    optimizer.sync()  # nothing is outstanding
    assert (optimizer.stats().steps, optimizer.stats().buckets) == (6, 3)
    assert is_replicated(model)

    model, optimizer = wrap(network(seed=5), **OVERLAPPED)
    model.load_state_dict(network().state_dict())
    train(model, optimizer, 11)
    assert bits(model) == plain_diloco(network(), 11, 4, phases=(2, 0, 0, 0), delay=2)
    with torch.inference_mode():
        optimizer.sync()
    assert is_replicated(model)


def test_lossless_equals_plain_pytorch_bit_for_bit():
    successes(run_ranks(check_algorithm, 3))


def check_specs(rank, world):
    spec = "sparseloco(keep=0.1,decay=0.5,dense_below=0,defaults=plain)"
    model, optimizer = wrap(network(), spec=spec, outer_optimizer=NESTEROV)
    train(model, optimizer, 6)
    assert bits(model) == plain_diloco(network(), 6, spec=spec)

    exact = plain_diloco(network(), 4)
    cases = [("none", None), ("auto", None), (SPARSE, [Rule("*", spec="lossless")])]
    for spec, rules in [
        *cases,
        ("dgc(keep=1,values=f32,defaults=plain)", None),
        ("disabled", None),
    ]:
        if spec == "disabled":
            spec, os.environ["GRADWIRE_DISABLE"] = SPARSE, "1"
        model, optimizer = wrap(network(), spec=spec, rules=rules, outer_optimizer=NESTEROV)
        train(model, optimizer, 4)
        assert bits(model) == exact, spec
    assert (optimizer.stats().sent_bytes, optimizer.stats().plain_bytes) == (0, 2 * 4 * 1361)
    assert wrap(network(), spec=SPARSE)[1].outer_optimizer.defaults["momentum"] == 0
    os.environ["GRADWIRE_DISABLE"] = str(rank)
    with pytest.raises(ArgumentError, match="GRADWIRE_DISABLE"):
        wrap(network())


@pytest.mark.slow
def test_error_feedback_rules_and_the_off_switch():
    successes(run_ranks(check_specs, 2))


def assert_resumes(make_model, spec, group=None):
    model, optimizer = wrap(make_model(0), spec=spec, **OVERLAPPED)
    train(model, optimizer, 7)
    state = saved(optimizer)  # with a round in flight
    resumed = wrap(make_model(1), spec=spec, **OVERLAPPED)
    resumed[1].load_state_dict(state)
    for pair in ((model, optimizer), resumed):
        train(*pair, 7, 11)
        pair[1].sync()
        pair[1].close()
    assert bits(model) == bits(resumed[0]), spec
    assert is_replicated(model, group), spec


def check_resume(rank, world, specs):
    for spec in specs:
        assert_resumes(partial(network, middle=nn.BatchNorm1d), spec)


@pytest.mark.slow
def test_resuming_is_exact():
    successes(run_ranks(check_resume, 2, ["lossless", SPARSE]))


def check_checkpoints(rank, world, folder):
    import torch.distributed.checkpoint as dcp

    model, optimizer = wrap(network(), spec=SPARSE)
    train(model, optimizer, 4)
    synchronized, earlier = bits(model), saved(optimizer)
    train(model, optimizer, 4, 5)
    state = saved(optimizer)
    dcp.save({"optimizer": optimizer}, checkpoint_id=folder)

    cut, reshaped = copy.deepcopy(state), copy.deepcopy(state)
    residuals = cut["diloco"][str(rank)][0]["residuals"][0]
    residuals["lossy"] = residuals["lossy"][:-9]
    reshaped["diloco"][str(rank)][0]["local"]["3.bias"] = torch.zeros(2)
    for bad, text in [(earlier, "step 4"), (cut, "byte"), (reshaped, "3.bias"), (7, "not a state")]:
        with pytest.raises(ArgumentError, match=text):
            optimizer.load_state_dict(bad if rank else state)

    other, resumed = wrap(network(1), spec=SPARSE)
    dcp.load({"optimizer": resumed}, checkpoint_id=folder)
    train(model, optimizer, 5, 8)
    train(other, resumed, 5, 8)
    assert bits(other) == bits(model)
    assert resumed.param_groups is resumed.optimizer.param_groups

    resumed.load_state_dict(gather(state)[0])
    assert bits(other) == synchronized
    train(other, resumed, 3)
    assert is_replicated(other)

    other.load_state_dict(network(rank).state_dict())
    resumed.load_state_dict(adam(other).state_dict())
    train(other, resumed, 4)
    assert bits(other) == synchronized


@pytest.mark.slow
def test_distributed_foreign_and_damaged_checkpoints(tmp_path):
    successes(run_ranks(check_checkpoints, 2, tmp_path))


def check_sites(rank, world):
    from torch.distributed.fsdp import fully_shard

    mesh = dist.device_mesh.init_device_mesh("cpu", (2, 2), mesh_dim_names=("across", "site"))
    across = mesh.get_group("across")

    def replicated(seed):
        return DistributedDataParallel(network(seed), process_group=mesh.get_group("site"))

    def sharded(seed):
        return fully_shard(network(seed), mesh=mesh["site"], reshard_after_forward=False)

    for make in (replicated, sharded):
        model, optimizer = wrap(make(rank // 2))
        train(model, optimizer, 4)
        assert bits(model) == plain_diloco(make(0), 4, group=across)
        assert (optimizer.stats().sent_bytes > 0) == (make is sharded or rank % 2 == 0)
        train(model, optimizer, 1)
        with torch.no_grad():
            model(torch.ones(1, 32))  # leaves FSDP2's parameters gathered
            optimizer.sync()
            assert len(set(gather(model(torch.ones(1, 32)).item()))) == 1
        assert_resumes(make, SPARSE, across)

        if rank == 3:
            optimizer.outer_optimizer.step = lambda: 1 / 0
        with pytest.raises(TransportError, match="ZeroDivisionError"):  # noqa: PT012
            train(model, optimizer, 1)
            optimizer.sync()

    model, optimizer = wrap(fully_shard(network(), mesh=mesh))  # one site, with HSDP
    train(model, optimizer, 2)
    assert bits(model) == plain_diloco(fully_shard(network(), mesh=mesh), 2, group=across)

    model, optimizer = wrap(replicated(0) if rank < 2 else network(rank))
    train(model, optimizer, 2)
    assert is_replicated(model)
    with pytest.raises(ArgumentError, match="shard the model in the same way"):
        wrap(sharded(0) if rank < 2 else network())


@pytest.mark.slow
def test_ddp_and_fsdp2_inside_sites():
    successes(run_ranks(check_sites, 4))


def check_models(rank, world):
    model = network(rank, nn.BatchNorm1d)
    model[0].bias.requires_grad = False
    model.register_buffer("mask", torch.tensor([0.1, -torch.inf]))
    model.register_buffer("cache", torch.zeros(rank + 1), persistent=False)
    model, optimizer = wrap(model, sync_every=1)
    model[1].running_mean = torch.full([40], float(rank))
    model[1].num_batches_tracked += 5 + rank
    train(model.eval(), optimizer, 1)
    assert (model[1].running_mean.tolist(), model[1].num_batches_tracked) == ([0.5] * 40, 5)
    assert torch.equal(model.mask, torch.tensor([0.1, -torch.inf]))
    assert torch.equal(model[0].bias, network()[0].bias)
    model[0].bias.requires_grad = True
    with pytest.raises(ArgumentError, match=r"'0\.bias' was frozen"):
        optimizer.step()
    with pytest.raises(ArgumentError, match="already belongs"):
        DiLoCo(model, optimizer.optimizer)
    optimizer.close()
    with pytest.raises(TransportError, match="closed"):
        optimizer.step()
    train(model, DiLoCo(model, optimizer.optimizer, 1), 1)
    assert is_replicated(model)

    dtypes = [torch.bfloat16, torch.float16, torch.float64, torch.complex64]
    model = nn.ParameterList(torch.ones(3, 2, dtype=dtype).t() for dtype in dtypes)
    model.extend([torch.ones(()), torch.ones(0, 2), model[0]])
    inner, outer = torch.optim.SGD(model.parameters(), 1), partial(torch.optim.SGD, lr=2**-10)
    optimizer = DiLoCo(model, inner, 1, "topk(keep=1,defaults=plain)", outer_optimizer=outer)
    for _ in range(8):  # each outer step is too small for bfloat16
        for p in model:
            p.grad = torch.full_like(p, rank)
        optimizer.step()
    assert all((p == 1 - 2**-8).all() for p in model)


def test_buffers_frozen_parameters_and_dtypes():
    successes(run_ranks(check_models, 2))


def check_loops(rank, world):
    from examples import diloco as example

    scaled, plain = wrap(network()), wrap(network())
    scaler = torch.amp.GradScaler("cpu")
    for step in range(4):
        overflows = (rank, step) == (1, 1)
        scaler.scale(loss_of(scaled[0], step) * (torch.inf if overflows else 1)).backward()
        scaler.step(scaled[1])
        scaler.update()
        if not overflows:
            loss_of(plain[0], step).backward()
        plain[1].step()
        for _, optimizer in (scaled, plain):
            optimizer.zero_grad()
    assert bits(scaled[0]) == bits(plain[0])

    threads = set(threading.enumerate())
    model, optimizer = wrap(network(), delay=2)
    for turn in range(world):  # rank 0 passes its round before rank 1 has taken a step
        train(model, optimizer, 3 * (turn == rank))
        dist.barrier()
    optimizer.sync()
    optimizer.close()
    for thread in set(threading.enumerate()) - threads:
        thread.join()
    assert is_replicated(model)
    assert len(set(gather(example.train("sparseloco", 16, 1).split()[-1]))) == 1


@pytest.mark.slow
def test_loss_scaling_overlap_and_the_example():
    successes(run_ranks(check_loops, 2))


def check_device(rank, world, accelerated):
    results = []
    for device, model in [(d, network(rank).to(d)) for d in ("cpu", accelerated)]:
        torch.set_default_device(device)
        inner = torch.optim.SGD(model.parameters(), 0.1)
        optimizer = DiLoCo(model, inner, spec=SPARSE, **OVERLAPPED)
        train(model, optimizer, 5)
        optimizer.load_state_dict(optimizer.state_dict())
        optimizer.sync()
        results.append(bits(model))
    assert results[0] == results[1]


@pytest.mark.slow
@accelerator.simulated_only
def test_a_model_on_a_device_gives_the_same_bits():
    accelerator.run(check_device, 2)


def check_errors(rank, world):
    model, small = network(), nn.Linear(2, 2)
    for bad, text in [
        ({"sync_every": 0}, "sync_every must be"),
        ({"sync_every": 3}, "sync_every=3"),
        ({"fragments": 5}, "fragments=5 exceeds"),
        ({"delay": 31}, "delay=31 exceeds"),
        ({"spec": "sparselocco"}, "did you mean 'sparseloco'"),
        ({"spec": "sgc"}, "different mean"),
        ({"spec": "choco"}, "choco"),
        ({"model": None}, "must be a torch.nn.Module"),
        ({"model": nn.LazyLinear(2)}, "must be initialized"),
        ({"model": small}, "not in the model"),
        ({"model": small, "optimizer": adam(small)}, r"shape \(2, 2\)"),
        ({"optimizer": torch.optim.SGD}, "optimizer instance"),
        ({"outer_optimizer": adam(model)}, "must be a function"),
        ({"outer_optimizer": len}, "must return an optimizer"),
        ({"outer_optimizer": partial(NESTEROV, lr=0.1)}, "outer lr 0.1"),
    ]:
        with pytest.raises(GradwireError, match=text):
            DiLoCo(**{"model": model, "optimizer": adam(model), **(bad if rank else {})})

    for delay in (0, 1):
        model, optimizer = wrap(network(), delay=delay)
        with pytest.raises(ArgumentError, match=r"sync\(\) after step 1.*round after step 2"):  # noqa: PT012
            train(model, optimizer, 1 + 2 * rank)
            optimizer.sync()

        model, optimizer = wrap(network(), delay=delay)
        train(model, optimizer, 1)
        model[0].weight.detach()[0, 0] = torch.nan if rank else 0
        with pytest.raises(GradwireError, match=r"'0\.weight' is not finite"):
            train(model, optimizer, 2)
        model, restarted = wrap(network(1))
        restarted.load_state_dict(gather(saved(optimizer))[0])
        assert bits(model) == bits(network())

    restarted.outer_optimizer.param_groups[0]["lr"] += rank
    with pytest.raises(ArgumentError, match="global weights differ"):
        train(model, restarted, 4)


@pytest.mark.slow
def test_a_mistake_on_one_rank_is_an_error_on_all():
    successes(run_ranks(check_errors, 2))


def lose_a_site(rank, world):
    survivors = dist.new_group([0, 1])
    stalled = wrap(network())
    stalled[1]._rounds.sites._peers.timeout *= 0  # set-up had all the time it needed
    if rank < 2:
        with pytest.raises(TransportError, match="no progress"):
            train(*stalled, 2)

    model, optimizer = wrap(network(), spec=SPARSE, delay=1)
    train(model, optimizer, 4)
    optimizer.sync()
    synchronized = bits(model)
    store = _compat.group_store(dist.group.WORLD)
    store.set(f"synchronized {rank}", "")
    if rank == 2:
        store.wait(["synchronized 0", "synchronized 1"])
        os._exit(0)
    with pytest.raises(TransportError):
        train(model, optimizer, 3)
    state = gather(saved(optimizer), survivors)[0]
    model, optimizer = wrap(network(1), spec=SPARSE, group=survivors)
    optimizer.load_state_dict(state)
    assert bits(model) == synchronized
    train(model, optimizer, 2)
    optimizer.sync()
    assert is_replicated(model, survivors)


@pytest.mark.slow
def test_a_lost_site_is_an_error_and_the_others_can_restart():
    *survivors, lost = run_ranks(lose_a_site, 3)
    successes(survivors)
    assert lost.kind == "killed"
