"""Under DiLoCo, a write to the weights acts once.

Gradients, learning rates and writes are short binary fractions, so all arithmetic is exact.
"""

import copy
import io
import itertools
from functools import partial

import accelerator
import pytest
import torch
import torch.distributed as dist
from gradwire import ArgumentError, GradwireError
from gradwire.torch import DiLoCo, _compat
from gradwire.torch._lossy import hashes
from ranks import run_ranks, successes
from torch import nn

from testbed.accelerator import simulation

DOUBLING = partial(torch.optim.SGD, lr=2)
MOMENTUM = partial(torch.optim.SGD, lr=0.5, momentum=0.5, nesterov=True)
TOPK = "topk(keep=0.01,dense_below=0,defaults=plain)"
SCHEDULES = [{}, {"delay": 4}, {"fragments": 2, "delay": 2}]
STEP = 3 / 128  #: the sites' mean of what a step subtracts from a used row


class Rows(nn.Module):
    """Two matrices of ones. Only the first half of their rows has a gradient."""

    def __init__(self, width=4):
        super().__init__()
        self.a, self.b = (nn.Parameter(torch.ones(8, width)) for _ in range(2))

    def forward(self, site):
        return (1 + site) * (self.a[:4].sum() + self.b[:4].sum())


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=1 / 64)


def wrap(model, outer=MOMENTUM, **options):
    return model, DiLoCo(model, sgd(model.parameters()), 4, outer_optimizer=outer, **options)


def train(model, optimizer, steps, write=lambda model, step: None, site=None):
    for step in steps:
        optimizer.zero_grad()
        model(dist.get_rank() if site is None else site).backward()
        optimizer.step()
        write(model, step + 1)


def finish(model, optimizer):
    optimizer.sync()
    optimizer.close()
    return torch.stack([_compat.values_of(p).cpu() for p in model.parameters()])


def run(write, steps=16, model=None, **options):
    pair = wrap(model or Rows(), **options)
    train(*pair, range(steps), write)
    return finish(*pair)


def shrink(model, step, at):
    for p in model.parameters() if step in at else ():
        p.detach().mul_(0.5)


def nudge(model, step, at):
    """It moves one element by less than a step moves others, and past the version counter."""
    if step in at:
        model.a.data[7, 0] += 2**-10


def rebind(model, step, at):
    if step in at:
        model.b.data = model.b.data / 2


def check_unused_rows(rank, world):
    def nudge_and_rebind(model, step, at):
        nudge(model, step, at)
        rebind(model, step, at)

    cases = [(shrink, [5]), (shrink, range(13))]
    cases += [(nudge_and_rebind, at) for at in ([4], [7], [3, 5, 6, 7, 12])]
    for options, (write, at) in itertools.product([*SCHEDULES, {"spec": TOPK}], cases):
        expected = Rows()
        for step in range(1, 13):
            write(expected, step, at)
        found = run(partial(write, at=at), 12, **options)
        assert torch.equal(found[:, 4:], torch.stack([expected.a, expected.b])[:, 4:]), options


def check_one_site(rank, world):
    for options in [*SCHEDULES, {"spec": TOPK}]:
        for at in ([5], [4, 5, 6, 7, 9, 12]):
            found = run(partial(nudge, at=at if rank else []), 12, **options)
            assert found[0, 7, 0] == 1 + len(at) * 2**-10 / world, (options, at)


def check_before_the_first_step(rank, world):
    """Sites differ there after a forward pass with ``max_norm``, or after SAM has restored them."""
    for options in [*SCHEDULES, {"spec": TOPK}]:
        found = []
        for change in (rank / 8, 1 / 16):
            model, optimizer = wrap(Rows(), **options)
            model.a.data += change
            train(model, optimizer, range(2))
            state = copy.deepcopy(optimizer.state_dict())
            optimizer.close()
            model, optimizer = wrap(Rows(), **options)
            optimizer.load_state_dict(state)
            train(model, optimizer, range(2, 12))
            found.append(finish(model, optimizer))
        assert (found[0][0, 4:] == 1 + 1 / 16).all(), options
        assert torch.equal(*found), options


def check_first_load_under_another_spec(rank, world):
    model, optimizer = wrap(Rows())
    model.load_state_dict({name: 2 * weight for name, weight in model.state_dict().items()})
    train(model, optimizer, range(2))
    state = copy.deepcopy(optimizer.state_dict())
    optimizer.close()
    model, optimizer = wrap(Rows(), spec=TOPK)
    optimizer.load_state_dict(state)
    assert (finish(model, optimizer) == 2).all()


def check_first_load_after_a_failed_round(rank, world):
    model, optimizer = wrap(Rows())
    model.load_state_dict({name: 2 * weight for name, weight in model.state_dict().items()})
    with pytest.raises(GradwireError, match="not finite"):
        train(model, optimizer, range(4), site=torch.nan if rank else 0)
    state = copy.deepcopy(optimizer.state_dict())
    model, optimizer = wrap(Rows())
    optimizer.load_state_dict(state)
    assert (finish(model, optimizer) == 2).all()


def check_different_first_loads(rank, world):
    model, optimizer = wrap(Rows())
    model.load_state_dict({name: (2 + rank) * w for name, w in model.state_dict().items()})
    with pytest.raises(ArgumentError, match="loaded different values"):
        train(model, optimizer, range(4))


def decay(model, step):
    for p in model.parameters():
        p.data -= 2**-8


def check_every_step(rank, world):
    """The outer optimizer doubles all steps but the first two, and none of the writes."""
    found = run(decay, 16, outer=DOUBLING)
    assert (found[:, :4] == 1 - (2 + 2 * 14) * STEP - 16 * 2**-8).all()
    for options in SCHEDULES[1:]:
        found = []
        for write in (decay, lambda *_: None):
            model, optimizer = wrap(Rows(), DOUBLING, **options)
            for steps in (range(12), range(12, 20)):
                train(model, optimizer, steps, write)
                dist.all_reduce(total := torch.stack([model.a, model.b]).detach())
                found.append(total / world)
            optimizer.close()
        assert torch.equal(found[1] - found[0], found[3] - found[2] - 8 * 2**-8), options


def check_hook(rank, world):
    """An edit inside the inner step is training."""
    inner = sgd((model := Rows()).parameters())
    inner.register_step_post_hook(lambda *_: decay(model, 0))
    optimizer = DiLoCo(model, inner, 4, outer_optimizer=DOUBLING)
    train(model, optimizer, range(4))
    train(model, inner, range(4))
    assert (finish(model, optimizer)[:, 4:] == 1 - 2 * 8 * 2**-8).all()


def check_resuming(rank, world):
    def write(model, step):
        nudge(model, step, [3, 4, 6, 7] if rank else [])
        rebind(model, step, [5])

    for options, step in itertools.product(SCHEDULES[::2], (4, 5, 6, 7)):
        train(*(first := wrap(Rows(), **options)), range(step), write)
        torch.save(first[1].state_dict(), file := io.BytesIO())
        resumed = wrap(Rows(), **options)
        resumed[1].load_state_dict(torch.load(io.BytesIO(file.getvalue())))
        for pair in (first, resumed):
            train(*pair, range(step, 16), write)
        expected = run(write, **options)
        assert torch.equal(finish(*first), expected)
        assert torch.equal(finish(*resumed), expected)


def check_earlier_states(rank, world):
    """Releases 0.18 and 0.19 saved these fields for a write before the last step, and one after."""
    for release in ("0.18", "0.19"):
        model, optimizer = wrap(Rows())
        train(model, optimizer, range(5))
        values = model.a.detach().mul_(0.5).clone()
        train(model, optimizer, range(1))
        model.b.data *= 0.5
        checkpoint = copy.deepcopy(optimizer.state_dict())
        ((state,),) = checkpoint["diloco"].values()
        for key in ("starts", "loads", "just_written", "just_loaded"):
            del state[key]
        rest = (None, True, 1, None, True, None)
        state["replaced"] = {"a": (1, values) if release == "0.18" else (1, values, *rest)}
        state["just_replaced"] = {"b": 1 if release == "0.18" else (1, None, *rest)}
        resumed = wrap(Rows())
        resumed[1].load_state_dict(checkpoint)
        for pair in ((model, optimizer), resumed):
            train(*pair, range(6, 16))
        assert torch.equal(finish(*resumed), found := finish(model, optimizer))
        assert (found[:, 4:] == 0.5).all()


def check_earlier_state_with_a_load_in_flight(rank, world):
    for rest in ((), (torch.ones(8, 4, dtype=torch.bool), True, 1, None, True, None)):
        model, optimizer = wrap(Rows(), delay=3)
        train(model, optimizer, range(4))
        model.load_state_dict(Rows().state_dict())
        train(model, optimizer, range(1))
        checkpoint = copy.deepcopy(optimizer.state_dict())
        ((state,),) = checkpoint["diloco"].values()
        del state["starts"]
        state["replaced"] = dict.fromkeys("ab", (2, torch.ones(8, 4), *rest))
        resumed = wrap(Rows(), delay=3)
        resumed[1].load_state_dict(checkpoint)
        assert torch.equal(finish(*resumed), finish(model, optimizer))


def check_two_optimizers(rank, world):
    """The steps of one that is not wrapped are no writes."""
    for at, assigns in [([], False), ([], True), ([5], False), ([5, 6, 7], False)]:
        model = Rows()
        other = sgd([model.a])
        optimizer = DiLoCo(model, sgd([model.b]), 4, outer_optimizer=MOMENTUM)
        for step in range(16):
            if assigns:
                model.a.grad, model.b.grad = torch.autograd.grad(model(rank), [model.a, model.b])
            else:
                model(rank).backward()
            other.step()
            if not assigns:
                other.zero_grad()
            optimizer.step()
            optimizer.zero_grad()
            shrink(model, step + 1, at)
        assert torch.equal(finish(model, optimizer), run(partial(shrink, at=at))), (at, assigns)


def check_other_optimizers_unseen_gradients(rank, world):
    """Its gradients are assigned and then cleared, or it steps after the wrapped one."""
    model = Rows()
    other = sgd([model.a])
    optimizer = DiLoCo(model, sgd([model.b]), 4, outer_optimizer=MOMENTUM)
    for step in range(16):
        model.a.grad, model.b.grad = torch.autograd.grad(model(rank), [model.a, model.b])
        for each in (other, optimizer) if step % 4 == 3 else (optimizer, other):
            each.step()
            each.zero_grad()
        shrink(model, step + 1, [5])
    assert torch.equal(finish(model, optimizer), run(partial(shrink, at=[5])))


def check_earlier_state_with_two_optimizers(rank, world):
    """Release 0.19 listed the other optimizer's steps as edits."""

    def steps(model, optimizer, count):
        for _ in range(count):
            model(rank).backward()
            sgd([model.a]).step()
            optimizer.step()
            model.zero_grad()
        return model, optimizer

    def begin():
        model = Rows()
        return model, DiLoCo(model, sgd([model.b]), 4, outer_optimizer=MOMENTUM)

    model, optimizer = steps(*begin(), 6)
    checkpoint = copy.deepcopy(optimizer.state_dict())
    ((state,),) = checkpoint["diloco"].values()
    del state["starts"]
    state["replaced"] = {"a": (1, model.a.detach().clone(), None, True, 6, None, True, None)}
    resumed = begin()
    resumed[1].load_state_dict(checkpoint)
    assert torch.equal(finish(*steps(*resumed, 6)), finish(*steps(model, optimizer, 6)))


def check_load_and_broadcast(rank, world):
    def train_with(loads, at, syncs):
        model, optimizer = wrap(Rows())
        train(model, optimizer, range(at))
        if loads:
            model.load_state_dict({name: torch.full((8, 4), 3.0) for name in "ab"})
        for p in model.parameters():
            dist.broadcast(p.data, 0)
        if syncs:
            optimizer.sync()
        train(model, optimizer, range(6))
        return finish(model, optimizer)

    for options in itertools.product((4, 6), (False, True)):
        assert torch.equal(train_with(rank == 0, *options), train_with(True, *options)), options


class MasterSGD(torch.optim.Optimizer):
    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            master = self.state[p].setdefault("master", p.to(torch.float32, copy=True))
            p.copy_(master.sub_(p.grad / 64))


def check_masters(rank, world):
    def train_with(write):
        model = Rows().bfloat16()
        optimizer = DiLoCo(model, MasterSGD(model.parameters()), 4, outer_optimizer=MOMENTUM)
        train(model, optimizer, range(16), partial(write, optimizer))
        return finish(model, optimizer)

    def shrink_with_masters(optimizer, model, step):
        for p in model.parameters() if step in (5, 6, 7) else ():
            p.data.copy_(optimizer.state[p]["master"].mul_(0.5))

    overwritten = train_with(lambda _, model, step: shrink(model, step, range(16)))
    assert torch.equal(overwritten, train_with(lambda *_: None))
    assert torch.equal(
        train_with(shrink_with_masters), run(partial(shrink, at=[5, 6, 7])).bfloat16()
    )


def check_traffic(rank, world):
    """A mask or a clamp after every step leaves the rounds compressed."""

    def mask(model, step):
        model.a.data[:2] = 0

    def clamp(model, step):
        model.b.data[0, :8].clamp_(min=0.75)

    for write in (mask, clamp):
        train(*(pair := wrap(Rows(4096), spec=TOPK)), range(8), write)
        before = pair[1].stats().plain_bytes
        train(*pair, range(8, 16), write)
        assert pair[1].stats().plain_bytes - before < pair[0].a.nbytes / 100
        found = finish(*pair)
        assert not found[0, :2].any() if write is mask else found[1, 0, :8].min() >= 0.75


def check_swaps_and_clamps(rank, world):
    """Loading a site's own weights back is no error in a loop that also writes."""

    def by_loading(model, step):
        own = copy.deepcopy(model.state_dict())
        model.load_state_dict(Rows().state_dict())
        model.load_state_dict(own)

    def in_place(model, step):
        own = copy.deepcopy(model.state_dict())
        model.a.data.zero_()
        model.load_state_dict(own)

    for swap in (by_loading, in_place):
        for order in ([swap, decay], [decay, swap]):
            found = run(lambda *where, order=order: [write(*where) for write in order])
            assert torch.equal(found, run(decay))


def check_loading_one_sites_weights(rank, world):
    for steps in (0, 2):
        model, optimizer = wrap(Rows(), outer=DOUBLING)
        train(model, optimizer, range(6))
        dist.broadcast_object_list(states := [copy.deepcopy(model.state_dict())])
        model.load_state_dict(states[0])
        train(model, optimizer, range(steps))
        assert (finish(model, optimizer)[0, :4] == states[0]["a"][:4] - 2 * steps * STEP).all()


def check_not_finite(rank, world):
    model, optimizer = wrap(Rows())
    train(model, optimizer, range(4))
    model.a.data[7] = torch.inf
    with pytest.raises(ArgumentError, match="'a' is not finite"):
        optimizer.sync()


@pytest.mark.parametrize(
    "check",
    [
        pytest.param(check_unused_rows, marks=pytest.mark.slow),
        check_one_site,
        check_before_the_first_step,
        check_first_load_under_another_spec,
        check_first_load_after_a_failed_round,
        check_different_first_loads,
        check_every_step,
        check_hook,
        pytest.param(check_resuming, marks=pytest.mark.slow),
        check_earlier_states,
        check_earlier_state_with_a_load_in_flight,
        check_two_optimizers,
        check_other_optimizers_unseen_gradients,
        check_earlier_state_with_two_optimizers,
        check_load_and_broadcast,
        check_masters,
        check_traffic,
        check_swaps_and_clamps,
        check_loading_one_sites_weights,
        check_not_finite,
    ],
)
def test_a_write_acts_once(check):
    successes(run_ranks(check, 2))


def check_sites(rank, world):
    from torch.distributed.fsdp import fully_shard

    mesh = dist.device_mesh.init_device_mesh("cpu", (2, 2), mesh_dim_names=("across", "site"))
    site = rank // 2

    def write(model, step, at):
        shrink(model, step, at)
        if step in at and site:  # The last row lies in one shard.
            rows = _compat.values_of(next(model.parameters()))
            rows[7 - 4 * (rank % 2) if len(rows) == 4 else 7 :] += 1

    def sharded():
        model = Rows()
        model.c = nn.Parameter(torch.ones(1, 4))  # One of its shards is empty.
        return fully_shard(model, mesh=mesh["site"])

    def replicated():
        return nn.parallel.DistributedDataParallel(Rows(), process_group=mesh.get_group("site"))

    for at in ([5], [5, 6, 7], [12]):
        train(
            *(plain := wrap(Rows(), group=mesh.get_group("across"))),
            range(12),
            partial(write, at=at),
            site,
        )
        expected = finish(*plain)
        assert expected[0, 7, 0] == 1
        for make in (sharded, replicated):
            model, optimizer = wrap(make())
            train(model, optimizer, range(12), partial(write, at=at), site)
            optimizer.sync()
            optimizer.close()
            whole = [getattr(p, "full_tensor", p.detach)() for p in model.parameters()]
            assert torch.equal(torch.stack(whole[:2]), expected), (at, make)


@pytest.mark.slow
def test_writes_under_fsdp2_and_ddp_give_the_bits_of_single_ranks():
    successes(run_ranks(check_sites, 4))


def check_device(rank, world, device):
    hashes._CHUNK = 10

    def flip(model, step):  # Plain sums of the words would miss it.
        if step == 5:
            model.a.data[6:, :2].neg_()

    for write, options in [(flip, {}), (decay, SCHEDULES[2]), (partial(nudge, at=[5 + rank]), {})]:
        found = run(write, 8, Rows().to(device), **options)
        assert torch.equal(found, run(write, 8, **options))

    model = Rows().to(device)
    optimizer = DiLoCo(model, sgd(model.parameters()))
    train(model, optimizer, range(3), decay)
    simulation.take_waits()
    train(model, optimizer, range(3), decay)
    assert all(
        "readback.py" in wait.place for wait in simulation.take_waits()
    )  # It copies nothing.
    optimizer.close()


@pytest.mark.slow
@accelerator.simulated_only
def test_a_device_finds_the_same_writes_and_keeps_its_weights():
    accelerator.run(check_device, 2)
