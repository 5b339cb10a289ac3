"""The stand-in is as strict as the other tests need it to be."""

import ctypes
import os

import pytest
import torch
from cuda_ranks import bits, run
from ranks import run_ranks

from testbed.cuda import controls
from testbed.models import Gpt


def train_ahead_of_the_device(rank, world):
    def train(is_held):
        torch.manual_seed(0)
        model, text = Gpt(32, 1).cuda(), torch.arange(16, device="cuda").view(2, 8)
        optimizer = torch.optim.AdamW(model.parameters())
        release = controls.hold(0) if is_held else lambda: None
        for _ in range(2):
            torch.dropout(model(text), 0.1, True).square().mean().backward()
            optimizer.step()
        assert not (is_held and torch.cuda.current_stream().query())
        release()
        return bits(model.parameters())

    assert train(is_held=False) == train(is_held=True)


def test_the_host_queues_whole_steps_while_the_device_stands_still():
    run(train_ahead_of_the_device, 1)


def race(rank, world):
    values = torch.zeros(4, device="cuda").add_(1)
    pinned, side = torch.zeros(4).pin_memory(), torch.cuda.Stream()
    torch.cuda.synchronize()
    release = controls.hold(side.cuda_stream)
    with torch.cuda.stream(side):
        pinned.copy_(values.add_(1), non_blocking=True)
    early = values[0].item(), pinned[0].item()
    release()
    torch.cuda.current_stream().wait_stream(side)
    return early, (values[0].item(), pinned[0].item())


def test_a_missing_wait_for_a_stream_gives_old_values():
    assert run(race, 1) == [((1, 0), (2, 2))]


def misuse(rank, world, what, log):
    os.dup2(os.open(log, os.O_WRONLY | os.O_CREAT), 2)
    values = torch.ones(4, device="cuda")
    if what == "pointer":
        ctypes.string_at(values.data_ptr(), 4)
    elif what == "kernel":
        torch.cuda._sleep(1)
    else:
        with torch.cuda.stream(torch.cuda.Stream()):
            torch.cuda.CUDAGraph().capture_begin()


@pytest.mark.parametrize(
    ("what", "message"),
    [
        ("graph", "cudaStreamBeginCapture is not implemented"),
        ("kernel", "__cudaPushCallConfiguration is not implemented"),
        ("pointer", ""),
    ],
)
def test_an_unknown_call_or_reading_device_memory_ends_the_process(what, message, tmp_path):
    (failure,) = run_ranks(misuse, 1, what, tmp_path / "log")
    assert failure.kind == "killed"
    assert message in (tmp_path / "log").read_text()
