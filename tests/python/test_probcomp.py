"""probcomp against its definition: x / p with probability p = min(1, |x| / t)."""

import gradwire
import numpy as np
import pytest


def sent(x, spec, seed=0):
    return gradwire.decompress(gradwire.compress_lossy(x, spec, name=str(seed))[0])


def test_the_mean_of_many_draws_is_the_gradient():
    x = np.random.default_rng(0).standard_t(2, (8, 25)).astype(np.float32)
    draws = np.stack(
        [sent(x, "probcomp(keep=0.3,size_exponent=0,defaults=plain)", k) for k in range(2000)]
    )
    p = np.minimum(1, abs(x) / abs(draws[draws != 0]).min())
    assert p.sum() == pytest.approx(0.3 * x.size, rel=0.02)
    np.testing.assert_allclose(draws, (draws != 0) * x / p, rtol=1e-6)
    standard_error = abs(x) * np.sqrt((1 / p - 1) / len(draws))
    assert (abs(draws.mean(0, np.float64) - x) <= 4.5 * standard_error).all()


@pytest.mark.parametrize(("side", "keep"), [(64, 0.2), (256, 0.1)])
def test_small_tensors_keep_more_and_feedback_does_not_rescale(side, keep):
    x = np.random.default_rng(1).standard_normal((side, side), np.float32)
    y = sent(x, "probcomp(keep=0.1,feedback=true,defaults=plain)")
    assert np.count_nonzero(y) == pytest.approx(keep * x.size, abs=4 * np.sqrt(keep * x.size))
    np.testing.assert_array_equal(y[y != 0], x[y != 0])


@pytest.mark.parametrize("value", [1e-44, 1, 3e38])
def test_fewer_nonzeros_than_asked_for_are_all_sent(value):
    x = np.eye(50, dtype=np.float32) * np.float32(value)
    np.testing.assert_array_equal(sent(x, "probcomp(keep=0.1,defaults=plain)"), x)
