"""A model too large for a copy of its state keeps discarded batches and clipped spikes out."""

import copy
import ctypes
import itertools
import json
import unittest

import pytest
import torch
import torch.distributed as dist
from gradwire.torch import ShardedOptimizer, attach
from gradwire.torch._loop import passes
from gradwire.torch._lossy import local_group
from gradwire.torch._session import saved_loop
from ranks import run_ranks, successes
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from testbed.resident_memory import bytes_in_use

LIBC = ctypes.CDLL(None)
M_MMAP_THRESHOLD = -3
WIDTH = 128
TOPK = "topk(keep=0.01,values=f32)"
DGC = "dgc(warmup=0,momentum=0,values=f32)"


def sharded(module):
    return fully_shard(module, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))


class Linear(nn.Module):
    """Its gradients are its inputs."""

    def __init__(self, count, width):
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(width, width) for _ in range(count))

    def forward(self, slopes):
        return sum((w * slope).sum() for w, slope in zip(self.weights, slopes, strict=True))


class Job:
    """Plain SGD at a rate of 1, so the weights are minus the sum of what was applied."""

    def __init__(self, wrap, spec, count=1, width=WIDTH, **options):
        self.model = Linear(count, width)
        if wrap is ShardedOptimizer:
            self.optimizer = wrap(torch.optim.SGD, self.model.parameters(), spec=spec, lr=1.0)
            self.state = self.optimizer._reducer.lossy.lossy.means
        else:
            self.model = wrap(self.model)
            self.optimizer = torch.optim.SGD(self.model.parameters(), 1.0)
            self.state = attach(self.model, spec, optimizer=self.optimizer, **options)

    def step(self, *slopes, max_norm=None, skips=False):
        self.model(slopes).backward()
        if max_norm is not None and isinstance(self.optimizer, ShardedOptimizer):
            self.optimizer.clip_grad_norm_(max_norm)
        elif max_norm is not None:
            nn.utils.clip_grad_norm_(self.model.parameters(), max_norm)
        if not skips:
            self.optimizer.step()
        self.optimizer.zero_grad()

    def total(self):
        """Send the residual of the only parameter, and return all that has been applied."""
        self.state.set_keep(1.0)
        self.step(0.0)
        (weight,) = self.model.parameters()
        return -getattr(weight, "full_tensor", weight.detach)().detach()


def directions(count):
    """Return seeded, orthonormal gradients, so that each one's weight in a sum can be read."""
    noise = torch.randn(WIDTH**2, count, generator=torch.Generator().manual_seed(0))
    return torch.linalg.qr(noise).Q.T.reshape(count, WIDTH, WIDTH).contiguous()


def weights_in(total, slopes):
    return (slopes * total).sum((1, 2))


def check_discards(rank, world, is_small):
    passes._CHEAP_COPIES = WIDTH**2 if is_small else WIDTH**2 - 1, 0
    slopes = directions(16)
    for wrap, spec in itertools.product((DistributedDataParallel, sharded), (TOPK, DGC)):
        for size in (1.0, 4.0, 1e6):
            job = Job(wrap, spec)
            for step, slope in enumerate(slopes):
                factor = size if step == 12 else 1.0
                job.step(factor * slope, skips=step in (0, 12, 14))
            expected = torch.ones(16).index_fill(0, torch.tensor([0, 12, 14]), 0)
            found = weights_in(job.total(), slopes)
            if is_small or size > 1:
                torch.testing.assert_close(found, expected, rtol=0, atol=1e-4)
                continue
            # The first discard has cleared the residual, and the second has found a copy. The
            # earlier steps stay as far as they were sent, which is not orthogonal to the others.
            twin = Job(wrap, spec)
            for step, slope in enumerate(slopes[:12]):
                twin.step(slope, skips=step == 0)
            (weight,) = twin.model.parameters()
            sent = -getattr(weight, "full_tensor", weight.detach)().detach()
            expected[:12] = 0
            torch.testing.assert_close(
                found - weights_in(sent, slopes), expected, rtol=0, atol=1e-4
            )


@pytest.mark.slow
@pytest.mark.parametrize("is_small", [True, False])
def test_no_discarded_batch_reaches_the_weights_and_residuals_are_lost_at_most_once(is_small):
    successes(run_ranks(check_discards, 2, is_small))


def check_spike_on_one_rank(rank, world):
    passes._CHEAP_COPIES = 0, 0
    local_group._LEAST_SLICED = 1
    slopes = directions(8)
    job = Job(DistributedDataParallel, TOPK, nodes=[0, 0, 1, 1], local_group="auto")
    for step, slope in enumerate(slopes):
        job.step(slope * (1e6 if step == 6 and rank in (1, 2) else 1.0), skips=step == 6)
    expected = torch.ones(8).index_fill(0, torch.tensor([6]), 0)
    torch.testing.assert_close(weights_in(job.total(), slopes), expected, rtol=0, atol=1e-4)


def test_the_coder_of_a_slice_takes_back_the_spike_of_another_rank():
    successes(run_ranks(check_spike_on_one_rank, 4))


def after_spike(wrap, spec, size, max_norm, resumes=False):
    """Return the weights of twelve usual gradients, and that of the spike after them."""
    slopes = directions(13)
    job = Job(wrap, spec)
    for slope in slopes[:-1]:
        job.step(slope, max_norm=max_norm)
    job.step(size * slopes[-1], max_norm=max_norm)
    if resumes:
        saved = copy.deepcopy(job.state.state_dict())
        weights = job.model.state_dict()
        job = Job(wrap, spec)
        job.model.load_state_dict(weights)
        job.state.load_state_dict(saved)
    found = weights_in(job.total(), slopes)
    return found[:-1], float(found[-1])


def check_clipping(rank, world):
    passes._CHEAP_COPIES = 0, 0
    wraps = (DistributedDataParallel, sharded, ShardedOptimizer)
    for wrap, spec, size in itertools.product(wraps, (TOPK, DGC), (20.0, 1e4)):
        earlier, spike = after_spike(wrap, spec, size, 1.5)
        # Plain PyTorch gives the spike 1.5. The mean that was applied has at most that norm too.
        assert 0.9 < spike < 3, (wrap, spec, size, spike)
        assert (earlier - 1).abs().max() < 0.1, (wrap, spec, size, earlier)
        earlier, spike = after_spike(wrap, spec, size, 1e9)
        assert spike == pytest.approx(size, rel=1e-4), "What the loop has not clipped is owed."
    for wrap in wraps[:2]:
        uninterrupted = after_spike(wrap, DGC, 20.0, 1.5)
        resumed = after_spike(wrap, DGC, 20.0, 1.5, resumes=True)
        assert torch.equal(resumed[0], uninterrupted[0])
        assert resumed[1] == uninterrupted[1]
    # This limit cuts every mean, as it would cut every dense gradient to the same norm.
    earlier, spike = after_spike(DistributedDataParallel, DGC, 5.0, 0.01)
    assert spike < 1.5 * earlier[-1]


@pytest.mark.slow
def test_a_clipped_spike_stays_clipped_and_the_gradients_before_it_stay_whole():
    successes(run_ranks(check_clipping, 2))


def check_muted_head(rank, world):
    passes._CHEAP_COPIES = 0, 0
    slopes = directions(2)
    for wrap, size in itertools.product((DistributedDataParallel, sharded), (0.0, 1e-22, 1e-30)):
        job = Job(wrap, TOPK, count=2)
        job.state.set_keep(1.0)
        with unittest.TestCase().assertNoLogs("gradwire", "WARNING"):
            for factor in [1.0, *[size] * 12]:
                job.step(slopes[0], factor * slopes[1], max_norm=1.0)
        (lossy,) = job.state._lossy_states()
        assert not json.loads(saved_loop.save(lossy))["discards"], (wrap, size)


@pytest.mark.slow
def test_a_gradient_that_is_zero_or_tiny_is_no_discard():
    successes(run_ranks(check_muted_head, 2))


def check_memory(rank, world):
    width = 2100  # This is above the real threshold.
    # Otherwise glibc keeps a freed copy at the top of a thread's heap, where it cannot be trimmed.
    assert LIBC.mallopt(M_MMAP_THRESHOLD, 2**20)
    slope = torch.randn(width, width)
    jobs = []

    def start():
        """Earlier jobs stay alive, so that only the new one changes the memory in use."""
        before = bytes_in_use()
        jobs.append(Job(DistributedDataParallel, TOPK, width=width))
        return before

    def after(*steps, size=1.0):
        for skips in steps:
            jobs[-1].step(size * slope, skips=skips)
        return (bytes_in_use() - before) / width**2

    before = start()
    usual = after(False, False, False)
    before = start()
    # A copy takes 4 bytes per parameter.
    assert after(True, False, False, False) < usual + 1, "after a dry run"
    after(False, size=100.0)
    assert after(False) < usual + 1, "after a spike"
    assert after(True, False, False) > usual + 3, "after a discard"
    assert after(*[False] * 4) < usual + 5, "which keeps one copy"


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(LIBC, "malloc_trim"), reason="needs glibc")
def test_a_copy_of_the_state_exists_only_once_the_loop_has_discarded():
    successes(run_ranks(check_memory, 1))
