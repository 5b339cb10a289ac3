"""Hybrid tables follow the scale of a flat buffer from chunk to chunk."""

import gradwire
import ml_dtypes
import numpy as np
import pytest
from reference import decoder

CHUNK = 65536


def bucket(octaves, dtype=ml_dtypes.bfloat16):
    normal = np.random.default_rng(0).standard_normal((len(octaves), CHUNK))
    return (normal * np.exp2(octaves)[:, None]).astype(dtype).ravel()


def compressed(x, **options):
    frame = gradwire.compress(x, **options)
    assert gradwire.decompress(frame).tobytes() == x.tobytes()
    return frame


def table_count(frame):
    return len(gradwire.info(frame).tables.split(","))


@pytest.mark.parametrize("dtype", [ml_dtypes.bfloat16, np.float16, np.float32, np.float64])
@pytest.mark.parametrize("level", [1, 2])
def test_a_bucket_is_about_as_small_as_its_layers_apart(dtype, level):
    x = bucket([0, -7, 9, 0, 4, 9], dtype)
    apart = sum(len(compressed(layer, level=level)) for layer in x.reshape(-1, CHUNK))
    frame = compressed(x, level=level)
    # A window from 517 samples misses about one value in 250, at a byte or two each.
    assert len(frame) < apart + x.size / 125
    assert compressed(x, level=level, threads=3) == frame


@pytest.mark.parametrize(("octaves", "tables"), [(0, 1), (0.25, 1), (1.5, 2)])
def test_only_a_clear_difference_gets_a_table(octaves, tables):
    assert table_count(compressed(bucket([0, octaves] * 4))) == tables


def test_more_scales_than_tables_share_them():
    x = bucket(np.arange(-20, 20))
    assert table_count(compressed(x)) == 15
    assert table_count(compressed(x, tables="dynamic")) == 1


@pytest.mark.parametrize("options", ["pairs=false", "pairs=true", "coder=ans", "zeros=runs"])
def test_groups_work_with_zeros_special_values_and_counts_of_bits(options):
    x = bucket(np.arange(-134, -94, 2)).astype(np.float32)
    x += np.roll(x, 1)
    x[::3] = x[:CHUNK] = 0
    x[CHUNK::1001] = np.inf
    assert table_count(compressed(x[:-5], method=f"lossless(level=1,{options})")) > 8


@pytest.mark.slow
def test_the_reference_decoder_reads_a_table_per_chunk():
    x = bucket([0, 20])[: CHUNK + 9000]
    frame = compressed(x, level=1)
    assert table_count(frame) == 2
    assert decoder.decode(frame)[2] == x.tobytes()
