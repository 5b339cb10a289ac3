"""The default is about as small as the best of level 0, hhuff and zstd on altered tensors."""

import itertools

import gradwire
import numpy as np
import pytest
import zstandard
from gradwire.dtypes import numpy_dtype

SHAPE = (320, 384)


def weights(random):
    return 0.05 * random.standard_t(12, SHAPE)


def gradient(random):
    rows, columns = random.normal(size=(SHAPE[0], 1)), random.normal(size=SHAPE[1])
    return 0.01 * random.normal(size=SHAPE) * np.exp2(rows + columns / 2)


def sparse_gradient(random):
    """ReLU has made three quarters of it +0.0, in runs of eight."""
    is_live = np.repeat(random.random((SHAPE[0], SHAPE[1] // 8)) < 0.25, 8, axis=1)
    return np.where(is_live, gradient(random), 0.0)


def largest(x, share):
    return np.abs(x) > np.quantile(np.abs(x), 1 - share)


def dequantized(x, bits, group):
    groups = x.reshape(-1, group)
    scale = np.abs(groups).max(axis=1, keepdims=True).clip(1e-30) / (2 ** (bits - 1) - 1)
    return (np.round(groups / scale) * scale).reshape(x.shape)


# A product with a mask keeps the sign, and so does rounding: both make negative zeros.
CHANGES = {
    "unchanged": lambda x, random: x,
    "10% at random": lambda x, random: x * (random.random(SHAPE) < 0.1),
    "90% at random": lambda x, random: x * (random.random(SHAPE) < 0.9),
    "half of the rows": lambda x, random: x * (random.random((SHAPE[0], 1)) < 0.5),
    "largest 10%": lambda x, random: x * largest(x, 0.1),
    "largest 10%, positive zeros": lambda x, random: np.where(largest(x, 0.1), x, 0.0),
    "3 bits per row": lambda x, random: dequantized(x, 3, SHAPE[1]),
    "4 bits in groups of 64": lambda x, random: dequantized(x, 4, 64),
    "8 bits per row": lambda x, random: dequantized(x, 8, SHAPE[1]),
}


def excess_over_best(x):
    """Return the default's size above the smallest other one, as a share of that."""
    frame = gradwire.compress(x)
    assert gradwire.decompress(frame).tobytes() == x.tobytes()
    own = min(len(gradwire.compress(x, method=spec)) for spec in ("lossless(level=0)", "hhuff"))
    # The default takes zstd only to save 4 KiB.
    best = min(own, len(zstandard.compress(x.tobytes(), 3)) + 4096)
    return len(frame) / best - 1


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("make", [weights, gradient, sparse_gradient])
def test_the_default_is_nearly_the_smallest(make, change):
    """The forecast passes zstd over for a saving of 1/32, and its sample may err as much again."""
    random = np.random.default_rng(0)
    values = CHANGES[change](make(random), random)
    for dtype, shape in itertools.product(("f32", "bf16", "f16"), (SHAPE, -1)):
        x = values.astype(numpy_dtype(dtype)).reshape(shape)
        assert excess_over_best(x) < 1 / 16, (dtype, shape)


@pytest.mark.parametrize("kept", [1, 0.5])
@pytest.mark.parametrize("bits", [3, 4, 5])
def test_chunks_that_beat_both_zstd_and_the_whole_tensors_plan_are_kept(bits, kept):
    """H.Huff codes the few fractions well, but the planner takes it only for a short vector."""
    random, size = np.random.default_rng(0), 2**20
    values = dequantized(0.02 * random.normal(size=size), bits, size)
    x = (values * (random.random(size) < kept) + 0.0).astype(np.float32)
    assert excess_over_best(x) < 1 / 16


def test_dequantized_weights_reach_zstd_although_its_sample_only_ties():
    x = dequantized(weights(np.random.default_rng(0)), 4, 64).astype(numpy_dtype("bf16"))
    assert gradwire.info(gradwire.compress(x)).pipeline == "repeats"


@pytest.mark.parametrize(("dtype", "options"), [("f64", {}), ("bf16", {"tables": "dynamic"})])
def test_masked_tensors_reach_zstd_where_hhuff_cannot_take_them(dtype, options):
    """The other pipelines store each negative zero whole, and those are 45% of the values."""
    random = np.random.default_rng(0)
    x = CHANGES["10% at random"](weights(random), random).astype(numpy_dtype(dtype))
    assert gradwire.info(gradwire.compress(x, **options)).pipeline == "repeats"
