"""``fit_gennorm`` recovers the parameters of SciPy's samples, from any kind of tensor."""

import re

import gradwire
import ml_dtypes
import numpy as np
import pytest
from scipy import stats

from testbed import ROOT

COUNT = 200_000


def sample(beta=0.8, alpha=1.0, count=1200):
    random = np.random.default_rng(7)
    return stats.gennorm.rvs(beta, scale=alpha, size=count, random_state=random).astype(np.float32)


@pytest.mark.parametrize("alpha", [1e-20, 1e-3, 1e20])
@pytest.mark.parametrize("beta", [0.5, 1, 2, 4])
def test_the_fit_recovers_scipys_parameters(beta, alpha):
    x = sample(beta, alpha, COUNT)
    fit = gradwire.fit_gennorm(x)
    # These are five standard errors. The largest ones are 0.8% for beta and 2.2% for alpha.
    assert fit.beta == pytest.approx(beta, rel=0.04)
    assert fit.alpha / alpha == pytest.approx(1, rel=0.11)
    assert fit.zero_fraction == 0
    # Whatever the sampling error, the fitted distribution has the sample's two moments.
    values, model = x.astype(np.float64) / fit.alpha, stats.gennorm(fit.beta)
    assert model.var() == pytest.approx(np.mean(values**2), rel=1e-3)
    assert stats.halfgennorm.mean(fit.beta) == pytest.approx(np.mean(abs(values)), rel=1e-3)


def test_the_snippet_on_the_papers_page_finds_a_laplace_distribution():
    page = (ROOT / "docs/papers/gennorm.md").read_text(encoding="utf-8")
    exec(re.search(r"```python\n(.*?)```", page, re.DOTALL)[1], names := {})
    assert (names["fit"].beta, names["fit"].alpha) == pytest.approx((1, 0.01), rel=0.05)


def test_zeros_are_counted_and_left_out():
    x = sample()
    dense, padded = gradwire.fit_gennorm(x), gradwire.fit_gennorm(np.pad(x, (0, 3 * x.size)))
    assert (padded.beta, padded.alpha) == pytest.approx((dense.beta, dense.alpha))
    assert padded.zero_fraction == 0.75
    assert gradwire.fit_gennorm(np.zeros(5)) == gradwire.GennormFit(2, 0, 1)


@pytest.mark.parametrize(
    "dtype", [np.float64, np.float16, ml_dtypes.bfloat16, ml_dtypes.float8_e5m2, np.int8, np.bool_]
)
def test_other_dtypes_are_fitted_by_their_values(dtype):
    x = sample().astype(dtype)
    assert gradwire.fit_gennorm(x) == gradwire.fit_gennorm(x.astype(np.float32))


def test_views_buffers_and_raw_bits_are_taken_as_by_compress():
    x = sample().reshape(30, 40)
    x.flags.writeable = False
    expected = gradwire.fit_gennorm(x.reshape(-1))
    assert gradwire.fit_gennorm(memoryview(x)) == expected
    assert gradwire.fit_gennorm(np.repeat(x, 2, axis=1)[:, ::2]) == expected
    assert gradwire.fit_gennorm(x.view(np.uint32), dtype="f32") == expected
    unaligned = memoryview(b"\0" + x.tobytes())[1:]
    assert gradwire.fit_gennorm(unaligned, dtype="f32") == expected


def test_torch_tensors_are_taken_with_their_gradients():
    torch = pytest.importorskip("torch")
    x = sample().astype(ml_dtypes.bfloat16).astype(np.float32)
    for dtype in (torch.float32, torch.bfloat16):
        tensor = torch.tensor(x, dtype=dtype, requires_grad=True)
        assert gradwire.fit_gennorm(tensor) == gradwire.fit_gennorm(x)


@pytest.mark.parametrize(
    ("x", "words"),
    [
        (np.empty((0, 3), np.float32), "no values"),
        (np.array([1, np.nan], np.float32), "element 1 is not finite"),
        (np.array([1, 2, -np.inf]), "element 2 is not finite"),
        (np.array([1, 1e39]), "too large for float32"),
        (np.ones(4, np.complex64), "convert them to float32"),
        (np.zeros(4, gradwire.dtypes.numpy_dtype("f4x2")), "convert them to float32"),
        ([1.0, 2.0], "pass an array"),
    ],
)
def test_what_cannot_be_fitted_is_refused(x, words):
    with pytest.raises(gradwire.ArgumentError, match=words):
        gradwire.fit_gennorm(x)
