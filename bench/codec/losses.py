"""Data on which zstd-1 or ZipNN beats the default codec, and the options that help (Linux)."""

from __future__ import annotations

import argparse
import importlib
import resource
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import ml_dtypes
import numpy as np
from gradwire.dtypes import numpy_dtype
from numpy.typing import NDArray

from bench.codec import models
from bench.common import command, machine, samples
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table

_T5, _MINILM = "google/flan-t5-small", "Xenova/all-MiniLM-L6-v2"
_HEADING = ["codec", "size", "bytes", "compress, ms", "decompress, ms"]
_LEGEND = (
    "Size is compressed over original. Times are CPU times of one thread, and the best of {runs} "
    "runs in which the codecs take turns. Every round trip is verified. Only the command's times "
    "include reading and writing files. The models are {t5} and {minilm}. Versions: {versions}."
)


class Case(NamedTuple):
    size: int  #: of the original data, in bytes
    trials: dict[str, Callable[[], models.Cost]]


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


def _write_gguf(path: Path, weights: dict[str, NDArray[np.float32]]) -> None:
    gguf = importlib.import_module("gguf")
    writer, bf16 = gguf.GGUFWriter(path, "t5"), gguf.GGMLQuantizationType.BF16
    for name, values in weights.items():
        writer.add_tensor(name, gguf.quantize(values, bf16), raw_dtype=bf16)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def _command_cpu_s(*arguments: str | Path) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    command.gradwire(*arguments, "--quiet")
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def _measure_command(path: Path, *options: str) -> models.Cost:
    with tempfile.TemporaryDirectory() as folder:
        frame, restored = Path(folder, "frame.gw"), Path(folder, "restored")
        compress_s = _command_cpu_s("compress", *options, path, "-o", frame)
        decompress_s = _command_cpu_s("decompress", frame, "-o", restored)
        if restored.read_bytes() != path.read_bytes():
            raise command.RoundTripError(f"{path.name}: other bytes came back")
        return models.Cost(frame.stat().st_size, compress_s, decompress_s, peak_bytes=0)


def tensor_case(data: models.Model) -> Case:
    codecs = {
        "default": models.gradwire_codec(),
        "`coder=ans`": models.gradwire_codec(coder="ans"),
        "`level=0`": models.gradwire_codec(level=0),
        "zstd-1": models.all_codecs()["zstd-1"],
    }
    trials: dict[str, Callable[[], models.Cost]] = {
        name: partial(models.measure, codec, data) for name, codec in codecs.items()
    }
    return Case(sum(tensor.bits.nbytes for tensor in data), trials)


def file_case(path: Path, dtype: str) -> Case:
    """The other codecs get the file's bytes as values of `dtype`, padded to a whole value."""
    octets, width = np.fromfile(path, np.uint8), numpy_dtype(dtype.lower()).itemsize
    padding = -len(octets) % width
    data = [_tensor(path.name, dtype, np.pad(octets, (0, padding)).view(samples.UNSIGNED[width]))]
    case = Case(len(octets), {"`gradwire compress`": partial(_measure_command, path)})
    if width > 1 and not padding:
        option = f"--dtype={dtype.lower()}"
        case.trials[f"`gradwire compress {option}`"] = partial(_measure_command, path, option)
    for name in ("zstd-1", "ZipNN") if width > 1 else ("zstd-1",):
        case.trials[name] = partial(models.measure, models.all_codecs()[name], data)
    return case


def _cases() -> Iterator[tuple[str, Case]]:
    from huggingface_hub import hf_hub_download

    t5 = samples.read_tensors(Path(hf_hub_download(_T5, "model.safetensors")))
    weights = {tensor.name: tensor.bits.view(np.float32) for tensor in t5}
    layers = {name: x for name, x in weights.items() if ".block." in name and x.ndim == 2}
    for label, dtype in (("fp8", "F8_E4M3"), ("int8", "I8")):
        data = [quantized(name, values, dtype) for name, values in layers.items()]
        yield f"Flan-T5's layers, quantized to {label} by row", tensor_case(data)
    yield "A synthetic bf16 gradient that uses 195 of 30,522 rows", tensor_case([sparse_gradient()])
    with tempfile.TemporaryDirectory() as folder:
        _write_gguf(path := Path(folder, "model.gguf"), weights)
        yield "Flan-T5 as a bf16 GGUF file", file_case(path, "BF16")
    for label, dtype, name in (("f32", "F32", "model"), ("int8", "I8", "model_quantized")):
        path = Path(hf_hub_download(_MINILM, f"onnx/{name}.onnx"))
        yield f"MiniLM as an {label} ONNX file", file_case(path, dtype)


def table(case: Case, runs: int) -> str:
    turns = [[trial() for trial in case.trials.values()] for _ in range(runs)]
    rows = [
        [
            name,
            f"{costs[0].size / case.size:.4f}",
            f"{costs[0].size:,}",
            f"{1e3 * min(cost.compress_s for cost in costs):.0f}",
            f"{1e3 * min(cost.decompress_s for cost in costs):.0f}",
        ]
        for name, costs in zip(case.trials, zip(*turns, strict=True), strict=True)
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
    parts += [f"## {title}\n\n{table(case, args.runs)}" for title, case in _cases()]
    print(write_report(args.output / "losses.md", "Where the codec loses", about, *parts))


if __name__ == "__main__":
    main()
