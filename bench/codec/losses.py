"""Data on which zstd-1 or ZipNN beats the default codec, and the options that help (Linux)."""

from __future__ import annotations

import argparse
import importlib
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import ml_dtypes
import numpy as np
from numpy.typing import NDArray

from bench.codec import models
from bench.common import machine, samples
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table

_T5, _MINILM = "google/flan-t5-small", "Xenova/all-MiniLM-L6-v2"
_HEADING = ["codec", "size", "bytes", "compress, ms", "decompress, ms"]
_LEGEND = (
    "Size is compressed over original. Times are CPU times of one thread on data in memory, and "
    "the best of {runs} runs in which the codecs take turns. Every round trip is verified. "
    "gradwire finds no tensors in GGUF and ONNX files, and so takes them as bytes, unless `dtype` "
    "says otherwise. The models are {t5} and {minilm}. Versions: {versions}."
)


class Trial(NamedTuple):
    codec: models.Codec
    data: models.Model


def _tensor(name: str, dtype: str, values: NDArray[Any]) -> samples.Tensor:
    return samples.Tensor(name, dtype, values.shape, values.view(samples.UNSIGNED[values.itemsize]))


def quantized(name: str, weights: NDArray[np.float32], dtype: str) -> samples.Tensor:
    """Scale each row to the range of fp8 or int8, and round it. The scales are left out."""
    unit = weights / np.abs(weights).max(axis=1, keepdims=True)
    if dtype == "I8":
        return _tensor(name, dtype, np.rint(127 * unit).astype(np.int8))
    return _tensor(name, dtype, (448 * unit).astype(ml_dtypes.float8_e4m3fn))


def sparse_gradient() -> samples.Tensor:
    """Return normal values in 195 rows of a matrix with the shape of MiniLM's embedding."""
    generator = np.random.default_rng(0)
    values = np.zeros((30_522, 384), ml_dtypes.bfloat16)
    rows = generator.choice(len(values), 195, replace=False)
    values[rows] = generator.normal(scale=1e-3, size=(len(rows), values.shape[1]))
    return _tensor("gradient", "BF16", values)


def _gguf_bytes(weights: dict[str, NDArray[np.float32]]) -> NDArray[np.uint8]:
    gguf = importlib.import_module("gguf")
    bf16 = gguf.GGMLQuantizationType.BF16
    with tempfile.TemporaryDirectory() as folder:
        writer = gguf.GGUFWriter(path := Path(folder, "model.gguf"), "t5")
        for name, values in weights.items():
            writer.add_tensor(name, gguf.quantize(values, bf16), raw_dtype=bf16)
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_tensors_to_file()
        writer.close()
        return np.fromfile(path, np.uint8)


def _trials(data: models.Model) -> dict[str, Trial]:
    return {
        "default": Trial(models.gradwire_codec(), data),
        "`coder=ans`": Trial(models.gradwire_codec(coder="ans"), data),
        "`level=0`": Trial(models.gradwire_codec(level=0), data),
        "zstd-1": Trial(models.all_codecs()["zstd-1"], data),
    }


def _float_file_trials(octets: NDArray[np.uint8], dtype: str, width: int) -> dict[str, Trial]:
    octets = np.pad(octets, (0, -len(octets) % width))
    typed = [_tensor("file", dtype, octets.view(samples.UNSIGNED[width]))]
    return _trials([_tensor("file", "U8", octets)]) | {
        f"`dtype={dtype.lower()}`": Trial(models.gradwire_codec(), typed),
        "ZipNN": Trial(models.all_codecs()["ZipNN"], typed),
    }


def _cases() -> Iterator[tuple[str, dict[str, Trial]]]:
    from huggingface_hub import hf_hub_download

    def onnx(name: str) -> NDArray[np.uint8]:
        return np.fromfile(hf_hub_download(_MINILM, f"onnx/{name}.onnx"), np.uint8)

    t5 = samples.read_tensors(Path(hf_hub_download(_T5, "model.safetensors")))
    weights = {tensor.name: tensor.bits.view(np.float32) for tensor in t5}
    layers = {name: x for name, x in weights.items() if ".block." in name and x.ndim == 2}
    for label, dtype in (("fp8", "F8_E4M3"), ("int8", "I8")):
        data = [quantized(name, values, dtype) for name, values in layers.items()]
        yield f"Flan-T5's layers, quantized to {label} by row", _trials(data)
    yield "A synthetic bf16 gradient that uses 195 of 30,522 rows", _trials([sparse_gradient()])
    yield "Flan-T5 as a bf16 GGUF file", _float_file_trials(_gguf_bytes(weights), "BF16", 2)
    yield "MiniLM as an f32 ONNX file", _float_file_trials(onnx("model"), "F32", 4)
    yield "MiniLM as an int8 ONNX file", _trials([_tensor("file", "U8", onnx("model_quantized"))])


def table(trials: dict[str, Trial], runs: int) -> str:
    turns = [[models.measure(*trial) for trial in trials.values()] for _ in range(runs)]
    rows = [
        [
            name,
            f"{costs[0].size / sum(tensor.bits.nbytes for tensor in trial.data):.4f}",
            f"{costs[0].size:,}",
            f"{1e3 * min(cost.compress_s for cost in costs):.0f}",
            f"{1e3 * min(cost.decompress_s for cost in costs):.0f}",
        ]
        for (name, trial), costs in zip(trials.items(), zip(*turns, strict=True), strict=True)
    ]
    return markdown_table(_HEADING, rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=5)
    parser.add_argument("--output", type=Path, default=OUTPUT / "codec")
    args = parser.parse_args()
    if args.runs < 1:
        parser.error("--runs must be at least 1")
    found = models.require_packages(parser, "zstandard", "zipnn", "gguf", "huggingface_hub")
    versions = ", ".join(f"{name} {found[name]}" for name in ("zstandard", "zipnn"))
    about = machine.provenance()
    parts = [_LEGEND.format(runs=args.runs, t5=_T5, minilm=_MINILM, versions=versions)]
    parts += [f"## {title}\n\n{table(trials, args.runs)}" for title, trials in _cases()]
    print(write_report(args.output / "losses.md", "Where the codec loses", about, *parts))


if __name__ == "__main__":
    main()
