"""The specs `dhuff` and `hhuff` in Python and on the command line, on real gradients."""

import json
import subprocess
from pathlib import Path

import gradwire
import ml_dtypes
import numpy as np
import pytest
from cli_testing import TOOL
from reference import decoder

DATA = Path(__file__).resolve().parents[1] / "data"
DTYPES = {"BF16": ml_dtypes.bfloat16, "F32": np.float32, "F16": np.float16}
GRADIENTS = sorted(path.stem for path in DATA.glob("*.safetensors") if "weights" not in path.name)

each_spec = pytest.mark.parametrize("spec", ["dhuff", "hhuff"])


def flat_values(name):
    """Return all values of a sample file, whose tensors have one dtype."""
    data = (DATA / f"{name}.safetensors").read_bytes()
    start = 8 + int.from_bytes(data[:8], "little")
    (dtype,) = {t["dtype"] for t in json.loads(data[8:start]).values() if "shape" in t}
    return np.frombuffer(data[start:], DTYPES[dtype])


def run(*arguments):
    return subprocess.run([TOOL, *arguments], capture_output=True, text=True, check=True).stdout


@pytest.mark.parametrize("name", GRADIENTS)
def test_a_flat_gradient_is_smaller_than_at_levels_0_and_1(name):
    values = flat_values(name)
    sizes = {}
    for spec in ("dhuff", "hhuff", "lossless(level=0)", "lossless(level=1)"):
        frame = gradwire.compress(values, method=spec)
        assert gradwire.decompress(frame).tobytes() == values.tobytes()
        sizes[spec] = len(frame) / values.nbytes
    assert sizes["hhuff"] < min(sizes["lossless(level=0)"], sizes["lossless(level=1)"])
    assert sizes["hhuff"] < sizes["dhuff"] + 0.003


@pytest.mark.slow
@each_spec
@pytest.mark.parametrize("name", GRADIENTS)
def test_the_reference_decoder_reads_real_gradients(spec, name):
    values = flat_values(name)[-20_000:]
    assert decoder.decode(gradwire.compress(values, method=spec))[2] == values.tobytes()


@each_spec
def test_contexts_batches_and_deltas_take_the_spec(spec):
    values = flat_values("gpt-bf16-mid-r0")[:5000]
    frame = gradwire.compress(values, method=spec)
    assert gradwire.info(frame).tables.startswith(spec)
    assert frame == gradwire.compress(values, method=spec, level=0, threads=2)
    assert frame == gradwire.Compressor(method=spec).compress(values)

    archive = gradwire.compress_batch({"x": values, "steps": np.arange(99)}, method=spec)
    assert gradwire.info_batch(archive)["x"].pipeline == "hybrid_huffman"
    assert gradwire.decompress_batch(archive)["x"].tobytes() == values.tobytes()

    before = values[::-1].copy()
    delta = gradwire.compress(values, method=spec, reference=before)
    assert gradwire.decompress(delta, reference=before).tobytes() == values.tobytes()


@each_spec
def test_the_command_compresses_describes_and_restores(spec, tmp_path):
    source = DATA / "resnet18-bf16-mid-r0.safetensors"
    packed, restored = tmp_path / "x.gw", tmp_path / "x.safetensors"
    run("compress", source, "-o", packed, "--method", spec)
    run("decompress", packed, "-o", restored)
    assert restored.read_bytes() == source.read_bytes()
    described = run("info", packed)
    assert "previous" in described
    assert {"dhuff": "dhuff dynamic", "hhuff": "hhuff fixed"}[spec] in described
    assert spec in run("methods")


def test_bench_measures_the_method_that_it_is_given():
    source = DATA / "resnet18-bf16-mid-r0.safetensors"

    def size(*flags):
        report = json.loads(run("bench", source, "--runs", "1", "--json", *flags))
        return report["total"]["compressed_bytes"]

    assert size("--method", "lossless(level=1)") == size("--level", "1") > size("--method", "hhuff")
    with pytest.raises(subprocess.CalledProcessError) as refused:
        size("--method", "topk")
    assert "is lossy" in refused.value.stderr
