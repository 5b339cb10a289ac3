"""Levels 2 and 3 let zstd code repeated values."""

import zlib

import gradwire
import numpy as np
import pytest
import zstandard
from gradwire.dtypes import numpy_dtype
from reference import decoder

from testbed.repeats import PATTERNS, repeating

CHUNK_BYTES = 384 << 10
DTYPES = ["f32", "bf16", "f16", "f64", "f8_e4m3", "i8", "i16", "i64", "bool", "c64"]
#: A sample holds too few of these wide values to show them recur. Their imaginary parts are zero.
MISSED_IN_C64 = {
    "1,000 values",
    "rounded",
    "256 vectors of 8",
    "int8, dequantized",
    "int8 by row, dequantized",
}


def normal(*shape, seed=0):
    return np.random.default_rng(seed).standard_normal(shape, np.float32)


def compressed(x, **options):
    frame = gradwire.compress(x, **options)
    assert gradwire.decompress(frame).tobytes() == x.tobytes()
    return frame


def excess_over_zstd(x, **options):
    """zstd gets the same chunks as the codec."""
    rows = CHUNK_BYTES // x[0].nbytes
    parts = np.split(x, range(rows, len(x), rows))
    with_zstd = sum(len(zstandard.compress(part.tobytes(), 1)) for part in parts)
    return (len(compressed(x, **options)) - with_zstd) / x.nbytes


@pytest.fixture(scope="module")
def mixed():
    """The first chunk has runs, and the rest is noise."""
    return np.concatenate([repeating("runs of 49", np.float32, (192, 512)), normal(300, 512)])


@pytest.mark.parametrize(("dtype", "level"), [*((dtype, 2) for dtype in DTYPES), ("f32", 3)])
def test_repeats_take_at_most_two_points_more_than_with_zstd(dtype, level):
    missed = set()
    for pattern in PATTERNS:
        # A sample of 1/64 sees these only in a larger tensor.
        is_faint = pattern in ("3 values in a fifth", "equal sparse rows")
        x = repeating(pattern, numpy_dtype(dtype), (2176 if is_faint else 544, 480), seed=level)
        if excess_over_zstd(x, level=level) >= 0.02:
            missed.add(pattern)
    assert missed <= (MISSED_IN_C64 if dtype == "c64" else set())


@pytest.mark.parametrize("period", [4096, 25_088])
def test_a_long_row_is_stored_once_in_each_chunk(period):
    x = np.resize(normal(period), 3 * CHUNK_BYTES // 4)
    frame = compressed(x)
    assert gradwire.info(frame).tables == "zstd in 3 of 3 chunks"
    assert len(frame) < 3 * 4 * period


@pytest.mark.parametrize("pattern", ["int8, dequantized", "runs of 2", "16 values", "equal rows"])
def test_short_and_long_repeats_are_smaller_than_with_zlib(pattern):
    x = repeating(pattern, np.float32, (256, 1024))
    assert len(compressed(x)) < len(zlib.compress(x.tobytes(), 1))


def test_each_chunk_takes_the_smaller_form_whatever_the_threads(mixed):
    frame = compressed(mixed)
    assert gradwire.info(frame).tables == "zstd in 1 of 3 chunks"
    assert len(frame) < 1.001 * (len(compressed(mixed[:192])) + len(compressed(mixed[192:])))
    assert compressed(mixed, threads=3) == frame


def test_a_damaged_chunk_leaves_the_others_readable(mixed, tmp_path):
    frame = bytearray(gradwire.compress_batch({"x": mixed[::-1].copy()}))
    frame[1000] ^= 1
    (tmp_path / "x.gw").write_bytes(frame)
    with gradwire.open(tmp_path / "x.gw") as archive:
        assert archive.info("x").pipeline == "repeats"
        assert archive["x"][-1:].tobytes() == mixed[0].tobytes()
        with pytest.raises(gradwire.CorruptError):
            archive["x"].read()


def test_checksums_notice_every_flipped_bit():
    frame = compressed(np.resize(normal(7), 2000))
    assert gradwire.info(frame).pipeline == "repeats"
    assert decoder.decode(frame)[2] == np.resize(normal(7), 2000).tobytes()
    for bit in range(8 * len(frame)):
        damaged = bytearray(frame)
        damaged[bit // 8] ^= 1 << bit % 8
        with pytest.raises(gradwire.GradwireError):
            gradwire.decompress(damaged)


@pytest.mark.parametrize(
    "options", [{"level": 0}, {"level": 1}, {"coder": "huffman"}, {"coder": "ans"}]
)
def test_low_levels_and_a_named_coder_never_use_zstd(mixed, options):
    assert gradwire.info(compressed(mixed, **options)).pipeline != "repeats"


@pytest.mark.parametrize(("elements", "pipeline"), [(1000, "scaled"), (2000, "repeats")])
def test_zstd_must_save_four_kibibytes(elements, pipeline):
    assert gradwire.info(compressed(np.resize(normal(7), elements))).pipeline == pipeline


def test_the_weights_of_normalization_layers_do_not_need_zstd():
    for seed in range(8):
        x = (1.3 + 0.03 * normal(576 << seed % 4, seed=seed)).astype(numpy_dtype("bf16"))
        assert gradwire.info(compressed(x)).pipeline == "scaled"


@pytest.mark.parametrize(
    ("equal_rows", "pipeline"), [(0, "scaled"), (30, "scaled"), (80, "repeats")]
)
def test_zstd_must_save_clearly_more_than_it_loses_on_the_other_rows(equal_rows, pipeline):
    """Noise takes 0.83 of its size, and 0.93 with zstd, so they tie at 28 rows of 256."""
    x = normal(256, 384)
    x[:equal_rows] = x[0]
    assert gradwire.info(compressed(x)).pipeline == pipeline


@pytest.mark.parametrize("options", [{}, {"threads": 2}, {"reference": {"x": normal(64, 512)}}])
def test_archives_notice_repeats_too(options):
    x = repeating("equal rows", np.float32, (64, 512), seed=1)
    assert len(gradwire.compress_batch({"x": x}, **options)) < x.nbytes / 50
