"""The hybrid Huffman experiment counts what it says, and checks what ndzip returns."""

import numpy as np
import pytest
from safetensors.numpy import save_file

from bench.codec import paper
from bench.common.command import RoundTripError


@pytest.fixture
def gradient(tmp_path):
    """Normal values, half of whose rows are zero."""
    values = np.random.default_rng(0).normal(size=(512, 512)).astype(np.float32)
    values[256:] = 0
    (tmp_path / "full").mkdir()
    save_file({"w": values}, path := tmp_path / "full/toy-late-f32.safetensors")
    return path


def program(folder, command):
    """Stands in for ndzip, whose last three arguments are the input, -o and the output."""
    path = folder / "compress"
    path.write_text(f'#!/bin/bash\n{command} "${{@: -3:1}}" >"${{@: -1}}"\n')
    path.chmod(0o755)
    return path


def test_each_step_saves_what_its_bits_allow(gradient):
    row = paper.measure(gradient, None)
    assert row["zeros"] == 0.5
    assert row["zero runs"] == pytest.approx(0.5, abs=0.002)
    assert row["prediction"] == pytest.approx(0.5 * 28 / 32, abs=0.002)
    # The exponent of a normal variable has an entropy of 2.55 bits.
    assert row["hybrid tables"] == pytest.approx(0.5 * 26.55 / 32, abs=0.003)
    assert row["hybrid tables"] <= min(row["dynamic tables"], row["static tables"])


def test_the_report_compares_with_a_program_that_round_trips(gradient, tmp_path):
    assert "| 1.0000 | 58." in paper.report(tmp_path, program(tmp_path, "cat"))
    with pytest.raises(RoundTripError):
        paper.measure(gradient, program(tmp_path, "head -c 400"))
    with pytest.raises(SystemExit, match="failed"):
        paper.measure(gradient, program(tmp_path, "false"))
