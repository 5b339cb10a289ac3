"""dgc on the device, in backward passes that raise or that leave parameters unused."""

import time

import pytest
import torch
import torch.distributed as dist
from cuda_ranks import join, run
from gradwire import _core
from gradwire.torch import attach
from gradwire.torch._session.padded import unpadded
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from testbed.cuda import controls

SPEC = "dgc(exact=true,warmup=0,keep=0.02,min_count=4)"


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.middle, self.last = nn.Linear(16, 70), nn.Linear(70, 70), nn.Linear(70, 30)

    def forward(self, x, uses_middle=True):
        x = self.first(x)
        return self.last(self.middle(x) if uses_middle else x).square().mean()


def batch(number, device):
    random = torch.Generator().manual_seed(100 * number + dist.get_rank())
    return torch.randn(4, 16, generator=random).to(device)


def save_after_an_exception(rank, world, reloads, mark):
    """Rank 0 has begun transfers that rank 1 has not."""
    device = join(1)
    model = DistributedDataParallel(
        Net().to(device),
        process_group=dist.new_group(backend="nccl"),
        bucket_cap_mb=0.004,
        find_unused_parameters=True,
    )
    state = attach(model, SPEC)
    for number in range(3):
        model.zero_grad()
        model(batch(number, device)).backward()
    if reloads:  # The next pass then copies the state to the device.
        state.load_state_dict(state.state_dict())
    layer = model.module.middle if rank else model.module.first
    layer.weight.register_hook(lambda _: 1 / 0)
    model.zero_grad()
    with pytest.raises(ZeroDivisionError):
        model(batch(3, device)).backward()
    saved = _core.LossyState(SPEC, rank, world)
    saved.load(unpadded(state.state_dict()["lossy"]))
    largest = abs(saved.array("middle.weight", _core.LossyArray.residual)).max(initial=0)
    if rank == 0:
        mark.touch()
    for _ in range(300):
        time.sleep(0 if mark.exists() else 0.1)
    has_saved = mark.exists()
    state.close()
    return has_saved and bool(0 < largest < 10)


@pytest.mark.parametrize("reloads", [False, True])
def test_the_state_can_be_saved_after_an_exception_in_a_backward_pass(reloads, tmp_path):
    assert run(save_after_an_exception, 2, reloads, tmp_path / "saved") == [True, True]


class Allocating(torch.autograd.Function):
    """Its backward pass goes on after DDP's last bucket, and reuses what memory is free."""

    @staticmethod
    def forward(context, x):
        return x.clone()

    @staticmethod
    def backward(context, gradient):
        for _ in range(40):
            _ = [torch.full((70, 70), 7.0, device=gradient.device) for _ in range(4)]
            time.sleep(0.001)
        return gradient


def accumulate_onto_an_unused_parameter(rank, world):
    device, is_kept = join(1), []
    model = DistributedDataParallel(
        Net().to(device), find_unused_parameters=True, gradient_as_bucket_view=True
    )
    state, weight = attach(model, SPEC), model.module.middle.weight
    for number in range(20):
        model.zero_grad()
        model(batch(number, device)).backward()
        before = weight.grad.clone()
        controls.set_delays(0.004, (number, rank))
        inputs = Allocating.apply(batch(number + 50, device).requires_grad_())
        model(inputs, uses_middle=False).backward()
        controls.set_delays(0)
        is_kept.append(torch.equal(before, weight.grad))
    state.close()
    return all(is_kept)


def test_an_unused_parameter_keeps_the_mean_of_an_earlier_micro_batch():
    assert run(accumulate_onto_an_unused_parameter, 2) == [True, True]
