"""Level 0 through the Python API and the command line, and the batch functions' fast path."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import Any

import gradwire
import ml_dtypes
import numpy as np
import pytest
from reference import decoder

ROOT = Path(__file__).resolve().parents[2]
TOOL = os.environ.get("GRADWIRE_CLI", str(ROOT / "build" / "release" / "gradwire"))
GRADIENT = np.random.default_rng(0).normal(0, 1e-3, (40, 51)).astype(ml_dtypes.bfloat16)


def test_keyword_spec_and_context_select_the_same_coder() -> None:
    frame = gradwire.compress(GRADIENT, level=0)
    assert gradwire.info(frame).pipeline == "cascade"
    assert frame == gradwire.compress(GRADIENT, method="lossless(level=0)")
    assert frame == gradwire.Compressor(level=0).compress(GRADIENT)
    assert gradwire.compress(GRADIENT) == gradwire.compress(GRADIENT, level=2)
    assert len(gradwire.compress(GRADIENT, level=0, coder="stored")) > GRADIENT.nbytes


@pytest.mark.parametrize("threads", [1, 3])
def test_a_batch_keeps_order_and_bits_of_mixed_inputs(threads: int) -> None:
    tensors: dict[str, Any] = {
        "plain": GRADIENT,
        "transposed": GRADIENT.T,
        "no dimensions": np.array(1.5),
        "größe": np.arange(100),
        "scalar": np.float32(2),
        "empty": np.zeros((0, 3), np.float16),
        "mask": GRADIENT > 0,
    }
    frame = gradwire.compress_batch(tensors, level=0, threads=threads)
    restored = gradwire.decompress_batch(frame, threads=threads)
    assert list(restored) == list(tensors)
    for name, _, shape, data in decoder.decode_archive(frame)[2]:
        assert shape == restored[name].shape == tensors[name].shape
        assert data == restored[name].tobytes() == tensors[name].tobytes()
        assert restored[name].dtype == tensors[name].dtype


def test_a_batch_of_torch_tensors_equals_that_of_their_values() -> None:
    torch = pytest.importorskip("torch")
    x = torch.from_numpy(GRADIENT.astype(np.float32))
    tensors = {
        "parameter": torch.nn.Parameter(x.bfloat16()),
        "transposed": x.T,
        "scalar": x[1, 1],
        "lazily negated": torch.tensor([2j]).conj().imag,
        "mask": x > 0,
    }
    arrays = {name: gradwire.decompress(gradwire.compress(t)) for name, t in tensors.items()}
    assert gradwire.compress_batch(tensors, level=0) == gradwire.compress_batch(arrays, level=0)
    for bad in (x.to("meta"), x.to_sparse(), x.to(torch.complex128), np.zeros(2, complex)):
        with pytest.raises(gradwire.ArgumentError, match="tensor 'bad'"):
            gradwire.compress_batch({"good": x, "bad": bad}, level=0)


def test_the_command_line_round_trips_a_file(tmp_path: Path) -> None:
    def run(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
        return subprocess.run([TOOL, *arguments], capture_output=True, text=True)

    source = ROOT / "tests" / "data" / "resnet18-bf16-mid-r0.safetensors"
    packed, back = tmp_path / "x.gw", tmp_path / "x.safetensors"
    run("compress", source, "-o", packed, "--level", "0").check_returncode()
    run("verify", packed).check_returncode()
    run("decompress", packed, "-o", back).check_returncode()
    assert back.read_bytes() == source.read_bytes()
    assert "cascade" in run("info", packed, "--json").stdout
