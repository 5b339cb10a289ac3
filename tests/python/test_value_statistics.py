"""The statistics that `gradwire info` prints agree with their definitions."""

import gradwire
import numpy as np
import pytest


def entropy(symbols: np.ndarray) -> float:
    counts = np.unique(symbols, return_counts=True)[1]
    return float(-(counts * np.log2(counts / symbols.size)).sum())


@pytest.mark.parametrize(
    ("dtype", "width", "fraction"),
    [("bf16", 2, 7), ("f16", 2, 10), ("f32", 4, 23), ("f64", 8, 52), ("u8", 1, 0), ("i32", 4, 0)],
)
def test_the_statistics_count_every_element(dtype: str, width: int, fraction: int) -> None:
    random = np.random.default_rng(0)
    sign = 1 << (8 * width - 1)
    for count in (1, 3, 4, 5, 127, 128, 129, 5003):
        bits = np.frombuffer(random.bytes(count * width), f"<u{width}").copy()
        bits[1::3], bits[2::7], bits[3::11], bits[1000:2000] = 0, sign, 1, 0
        planes = bits.view("u1").reshape(count, width).T
        total = sum(map(entropy, planes[: fraction // 8] if fraction else planes))
        if fraction:
            total += entropy(np.where(bits == 0, bits + sign, bits % sign >> fraction))
            total += np.count_nonzero(bits) * (1 + fraction % 8)
        assert gradwire.order0_bound(bits, dtype=dtype) == pytest.approx(total / 8 / bits.nbytes)
        assert gradwire.zero_share(bits, dtype=dtype) == np.mean(bits == 0)
