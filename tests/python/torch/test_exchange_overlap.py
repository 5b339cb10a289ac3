"""Settings that follow from the link, and overlapping exchanges: none of them changes a bit."""

import os
import signal

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

from faults import peers_of, set_timeout  # noqa: E402
from gradwire.torch import ShardedOptimizer, attach  # noqa: E402
from gradwire.torch._comm import link as _link  # noqa: E402
from gradwire.torch._comm.link import MIB, Link  # noqa: E402
from gradwire.torch._frontends.zero import owned as _owned  # noqa: E402
from gradwire.torch._session import joining as _joining  # noqa: E402
from ranks import run_ranks, successes  # noqa: E402
from torch import distributed as dist  # noqa: E402
from torch import nn  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

SLOW = Link(12.5e6, 0.04, 0.4e-9, 2e-9)
GIGABIT = Link(125e6, 1e-6, 0.4e-9, 2e-9)


def layers(width=64):
    torch.manual_seed(1)
    return nn.Sequential(*(nn.Linear(width, width) for _ in range(3)))


def backward(model, seed, width=64):
    loss = model(torch.randn(8, width, generator=torch.Generator().manual_seed(seed))).pow(2).mean()
    loss.backward()
    return loss.item()


def losses(model, rank, steps):
    optimizer, found = torch.optim.SGD(model.parameters(), lr=0.5), []
    for step in range(steps):
        optimizer.zero_grad()
        found.append(backward(model, 10 * step + rank))
        optimizer.step()
    return found


def test_the_window_covers_the_bandwidth_delay_product_within_its_bounds():
    assert Link(125e6, 0.09).window().in_flight_bytes == pytest.approx(25e6)
    assert SLOW.window().in_flight_bytes == 4 * MIB
    assert Link(1e10, 0.1).window().in_flight_bytes == 64 * MIB


def check_defaults(rank, world):
    expected, found = losses(DistributedDataParallel(layers()), rank, 4), []
    for link, spec in [(SLOW, "lossless"), (GIGABIT, "lossless"), (SLOW, "lossless(level=1)")]:
        _joining.measure_link = lambda *_, link=link: link
        model = DistributedDataParallel(layers())
        state = attach(model, spec, threads=1 + rank, piece_elements=2048)
        assert losses(model, rank, 4) == expected
        found.append((state.stats().level, state.stats().from_owners.sent_bytes > 0))
    return found, _link.measure_link(peers_of(state), 1)


@pytest.mark.slow
def test_the_level_follows_the_link_which_all_ranks_measure_alike():
    first, *others = successes(run_ranks(check_defaults, 3))
    assert others == [first, first]
    assert first[0] == [(2, True), (0, True), (1, True)]


def check_sharded_auto(rank, world):
    _joining.measure_link = lambda *_: GIGABIT
    plain, model = layers(), layers()
    for module in (*plain, plain, *model, model):
        fully_shard(module)
    model[0].set_modules_to_forward_prefetch([model[1], model[2]])
    state = attach(model, "auto(every=3)", gather="delta")
    # The first choice takes up to 64 steps: 3 to start, 4 to profile, and 3 rounds of 19 on trial.
    assert losses(model, rank, 64) == losses(plain, rank, 64)
    assert state.stats().plain_bytes > 0
    assert state.stats().sent_bytes > 0
    return state.stats().choice.reason


@pytest.mark.slow
def test_auto_keeps_the_losses_of_fsdp2_with_prefetching():
    (reason,) = set(successes(run_ranks(check_sharded_auto, 2)))
    assert reason.startswith(("measured", "nothing is predicted"))


def check_mispredicted(rank, world):
    _owned._BUCKET_BYTES = 20000
    for ranks, surprise in (
        ([1], lambda model: backward(model, 99)),
        ([0, 1], lambda model: model[1].weight.grad.data.mul_(4)),
    ):
        plain, model = layers(), layers()
        reference = torch.optim.SGD(plain.parameters(), lr=0.5)
        optimizer = ShardedOptimizer(torch.optim.SGD, model.parameters(), lr=0.5)
        for step in range(4):
            for module in (model, plain):
                module.zero_grad()
                backward(module, 10 * step + rank)
            if step in (1, 2):
                assert len(optimizer._reducer._overlap._started) == 3
            dist.barrier()
            if step == 2 and rank in ranks:
                surprise(model)
                surprise(plain)
            for parameter in plain.parameters():
                dist.all_reduce(parameter.grad)
                parameter.grad /= world
            reference.step()
            optimizer.step()
            assert all(map(torch.equal, model.parameters(), plain.parameters()))


def test_gradients_that_change_after_they_were_sent_are_reduced_again():
    successes(run_ranks(check_mispredicted, 2))


def check_frozen(rank, world):
    model = DistributedDataParallel(layers(1200))  # 17 MB, twice the window
    state = attach(model, "lossless")
    for step in range(3):
        backward(model, step, 1200)
    pids = [None] * world
    dist.all_gather_object(pids, os.getpid())
    set_timeout(state, 1)
    if rank == 0:  # which also hosts the store
        os.kill(pids[0], signal.SIGSTOP)
    with pytest.raises(RuntimeError, match="no gradient of this step is valid"):
        backward(model, 3, 1200)
    os.kill(pids[0], signal.SIGCONT)


@pytest.mark.slow
def test_a_rank_that_freezes_under_a_full_window_is_an_error_on_all():
    successes(run_ranks(check_frozen, 2))


@pytest.mark.parametrize(
    ("gbit_per_s", "at_once", "mib"), [(0.1, 1, 1), (1, 1, 4), (10, 2, 2), (100, 7, 1)]
)
def test_pieces_grow_with_the_bandwidth_and_fit_the_window(gbit_per_s, at_once, mib):
    piece = _link.piece_bytes(gbit_per_s * 125e6, at_once)
    assert piece == mib * MIB
    window = Link(gbit_per_s * 125e6, piece_bytes=piece).window()
    assert piece < window.segment_bytes < window.in_flight_bytes
