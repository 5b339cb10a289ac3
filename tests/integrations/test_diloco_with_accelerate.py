"""DiLoCo with an optimizer that Accelerate prepares, on two ranks."""

import os

import pytest
import torch
from gradwire import ArgumentError
from gradwire.torch import DiLoCo
from ranks import run_ranks, successes


def accumulates(rank, world):
    from accelerate import Accelerator

    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), MASTER_ADDR="127.0.0.1")
    os.environ.update(WORLD_SIZE=str(world), LOCAL_WORLD_SIZE=str(world))
    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    model = torch.nn.Linear(4, 2)
    inner = torch.optim.AdamW(model.parameters())
    with pytest.raises(ArgumentError, match=r"accelerator\.prepare\(DiLoCo"):
        DiLoCo(model, accelerator.prepare(inner))

    diloco = DiLoCo(model, inner, 2)
    optimizer, weights = accelerator.prepare(diloco), []
    for _ in range(4):
        with accelerator.accumulate(model):
            accelerator.backward(model(torch.full([4], rank - 0.25)).sum())
            optimizer.step()
            optimizer.zero_grad()
        weights.append(model.weight.tolist())
    assert diloco.stats().steps == 2
    return weights


def test_diloco_is_prepared_and_refuses_a_prepared_optimizer():
    first, second = successes(run_ranks(accumulates, 2))
    assert [a == b for a, b in zip(first, second, strict=True)] == [True, False, False, True]
