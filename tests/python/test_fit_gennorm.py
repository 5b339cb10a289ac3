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


def nats(x, beta, alpha=None):
    """Return minus the mean log-likelihood of the nonzero values; alpha defaults to the best."""
    x = np.abs(x[x != 0].astype(np.float64))
    alpha = alpha or x.max() * (beta * np.mean((x / x.max()) ** beta)) ** (1 / beta)
    return -stats.gennorm.logpdf(x, beta, scale=alpha).mean()


def hard_samples():
    random = np.random.default_rng(0)
    columns = random.laplace(0, 1e-3, (64, 1024))
    columns[:, [7, 300]] *= 100  # A language model's MLP has such columns.
    return {
        "large columns": columns,
        "laplace": random.laplace(0, 3, 50_000),
        "normal": random.normal(0, 1e-30, 50_000),
        "two scales": random.normal(size=9000) * np.repeat([1, 1e-6, 1], 3000),
        "cauchy": random.standard_cauchy(9000),
        "subnormal": random.laplace(0, 1e-43, 9000),
        "uniform": random.random(9000),
        "three values": np.array([1, 2, 1e30]),
    }


@pytest.mark.parametrize("name", hard_samples())
def test_no_other_shape_is_more_likely(name):
    x = hard_samples()[name].astype(np.float32)
    fit = gradwire.fit_gennorm(x)
    found = nats(x, fit.beta, fit.alpha)
    # The fit's bins move the optimum by about 1e-5, which costs the square of that.
    for beta in (1, 2, *np.geomspace(0.125, 8, 19), fit.beta * 0.999, fit.beta * 1.001):
        assert found <= nats(x, np.clip(beta, 0.125, 8)) + 1e-8, beta


def test_the_snippets_on_the_papers_page_print_what_it_says():
    page = (ROOT / "docs/papers/gennorm.md").read_text(encoding="utf-8")
    exec("".join(re.findall(r"```python\n(.*?)```", page, re.DOTALL)), names := {})
    assert round(8 * len(names["frame"]) / names["x"].size, 1) == 5.9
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
