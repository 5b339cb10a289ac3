"""The reference decoder reads what the kernels write. `make test-gpu` runs this on a real GPU."""

from pathlib import Path

import gradwire
import pytest
import torch
from cuda_ranks import bits
from reference import device_message
from safetensors.torch import load_file

from testbed.cuda.messages import encode

SAMPLES = sorted((Path(__file__).parents[1] / "data").glob("*.safetensors"))


def test_the_reference_decoder_restores_every_kind_of_tile():
    random, features = torch.Generator().manual_seed(0), set()
    a, b = torch.randn(2, 4096, generator=random)
    noise = torch.randint(-(2**31), 2**31, (4096,), generator=random).int().view(torch.float32)
    special = torch.tensor([0.0, -0.0, torch.nan, torch.inf, 1e-40, 1e-7]).repeat(30)
    smooth = (1 + a / 100) * 2.0 ** -(torch.arange(4096) // 9 * 7 % 6)
    sums = a.bfloat16().float() + b.bfloat16()
    tiles = [
        a,
        a.relu(),
        a * 0 + 0,
        a.bfloat16().float(),
        sums,
        sums.relu(),
        smooth,
        noise,
        special,
    ]
    for dtype in (torch.float32, torch.bfloat16, torch.float16):
        values = torch.cat(tiles).to(dtype)
        assert [device_message.decode(encode(values.cuda()), features)] == bits([values])
    assert features == {
        *("mean", "previous", "stored", "map", "no map", "no lows", "one width", "widths")
    }


@pytest.mark.parametrize("path", SAMPLES, ids=lambda path: path.stem)
def test_real_gradients_take_little_more_than_under_hhuff(path):
    tensors = load_file(path).values()
    values = torch.cat([tensor.flatten() for tensor in tensors])
    on_host = sum(len(gradwire.compress(tensor, method="hhuff")) for tensor in tensors)
    assert len(encode(values.cuda())) < on_host + 0.03 * values.nbytes
