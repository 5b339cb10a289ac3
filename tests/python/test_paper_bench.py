"""The hybrid Huffman experiment counts what it says."""

import gradwire
import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from bench.codec import paper, tables
from bench.codec.ndzip import ndzip_bytes
from bench.common.samples import read_tensors


@pytest.fixture
def gradient(tmp_path):
    """Normal values, half of whose rows are zero."""
    values = np.random.default_rng(0).normal(size=(512, 512)).astype(np.float32)
    values[256:] = 0
    (tmp_path / "full").mkdir()
    save_file({"w": values}, path := tmp_path / "full/toy-late-f32.safetensors")
    return path


def test_each_step_saves_what_its_bits_allow(gradient):
    row = paper.measure(read_tensors(gradient))
    assert row["zeros"] == 0.5
    assert row["zero runs"] == pytest.approx(0.5, abs=0.002)
    assert row["prediction"] == pytest.approx(0.5 * 28 / 32, abs=0.002)
    # The exponent of a normal variable has an entropy of 2.55 bits.
    assert row["hybrid tables"] == pytest.approx(0.5 * 26.55 / 32, abs=0.003)


@pytest.mark.parametrize(("rows", "cost_of_sampling"), [(511, 0), (512, 0.0001)])
def test_hybrid_tables_are_the_smallest_unless_they_come_from_a_sample(
    gradient, rows, cost_of_sampling
):
    save_file({"w": load_file(gradient)["w"][:rows]}, cut := gradient.with_stem("cut"))
    row = paper.measure(read_tensors(cut))
    smallest = min(row["dynamic tables"], row["static tables"])
    assert row["hybrid tables"] <= smallest + cost_of_sampling


def test_the_report_has_the_mean_and_the_margin_over_ndzip(gradient, tmp_path):
    save_file({"w": np.zeros(2**18, np.float32)}, gradient.with_stem("toy-early-f32"))
    (mean,) = (line for line in paper.report(tmp_path).splitlines() if "| mean" in line)
    _, zeros, *_, hybrid, _, _, ndzip, margin = mean.strip("| %").split(" | ")
    assert float(zeros) == 0.75
    assert float(margin) == pytest.approx(100 * (1 - float(hybrid) / float(ndzip)), abs=0.1)


def test_ndzip_stores_an_offset_and_each_groups_mask_and_nonzero_bit_planes():
    def words(values):
        return ndzip_bytes(np.asarray(values, np.float32).view(np.uint32)) // 4

    assert words([0] * 4096) == 1 + 128
    # Only a block's first value differs from its predecessor, and 1.0 has seven set bits.
    assert words([1] * 8192) == 2 * (1 + 128 + 7)
    # A change of sign is a difference of 1 or -1, which take the lowest and the highest plane.
    assert words([0.0, -0.0] * 2048) == 1 + 128 * 3
    assert words([0] * 4099) == 1 + 128 + 3


def test_the_gradient_behind_vgg16s_pooling_is_far_smaller_than_with_ndzip():
    errors, features = np.random.default_rng(0).standard_normal((2, 32, 512), np.float32)
    x = (errors[:, :32] @ features.clip(0)).repeat(49, axis=1)
    assert len(gradwire.compress(x)) < 0.3 * ndzip_bytes(x.view(np.uint32).ravel())


def test_buckets_hold_the_parameters_in_reverse_order():
    arrays = [np.full((2, 2), i, np.uint8) for i in range(3)]
    assert [b.tolist() for b in tables.buckets(arrays, 8)] == [[2] * 4 + [1] * 4, [0] * 4]
