"""`tables=gennorm` codes fp8 tensors by the distribution that is fitted to them."""

import gradwire
import ml_dtypes
import numpy as np
import pytest
from reference import decoder
from scipy import stats

DTYPES = [
    ml_dtypes.float8_e5m2,
    ml_dtypes.float8_e4m3fn,
    ml_dtypes.float8_e5m2fnuz,
    ml_dtypes.float8_e4m3fnuz,
]


def sample(dtype, count=100_000, beta=0.7):
    return stats.gennorm.rvs(beta, size=count, random_state=np.random.default_rng(0)).astype(dtype)


def frame_of(x, options):
    frame = gradwire.compress(x, method=f"lossless({options})")
    assert gradwire.decompress(frame).tobytes() == x.tobytes()
    return frame


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("coder", ["auto", "huffman", "ans"])
def test_values_that_follow_the_model_take_little_more_than_under_counts(dtype, coder):
    x = sample(dtype)
    fitted = frame_of(x, f"coder={coder},tables=gennorm")
    counted = frame_of(x, f"coder={coder.replace('auto', 'huffman')},tables=dynamic")
    assert fitted != counted
    assert len(fitted) < 1.01 * len(counted)
    assert gradwire.info(fitted).tables.startswith("ans" if coder == "ans" else "huffman")


@pytest.mark.parametrize("level", [1, 2, 3])
def test_the_code_comes_from_the_model_and_not_from_the_counts(level):
    """The model is symmetric, so it cannot gain the bit that positive values would save."""
    x = sample(ml_dtypes.float8_e5m2)
    signed, positive = (frame_of(v, f"level={level},tables=gennorm") for v in (x, np.abs(x)))
    assert abs(len(positive) - len(signed)) < x.size / 80  # That is a tenth of a bit per value.
    assert len(frame_of(np.abs(x), f"level={level},tables=dynamic")) < len(signed) - x.size / 9


def test_repeated_rows_keep_the_model_too():
    x = np.tile(sample(ml_dtypes.float8_e5m2, 4096), (64, 1))
    assert gradwire.info(frame_of(x, "tables=dynamic")).pipeline == "repeats"
    assert gradwire.info(frame_of(x, "tables=gennorm")).pipeline == "planes"


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("coder", ["huffman", "ans"])
def test_any_bit_patterns_come_back(dtype, coder):
    random = np.random.default_rng(1)
    for patterns in (
        range(256),
        [0, 128],
        [0, 127, 255],
        [1],
        [1, 126],
        [0, 0, 0, 0, 77],
        [5, 133],
    ):
        x = random.choice(np.array(patterns, np.uint8), 3000).view(dtype)
        frame = frame_of(x, f"coder={coder},tables=gennorm")
        assert len(frame) <= gradwire.compress_bound(dtype, x.size)
        assert decoder.decode(frame)[2] == x.tobytes()
