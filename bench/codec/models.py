"""Size, CPU time and peak memory on whole public models, beside zstd-1 and ZipNN (Linux)."""

from __future__ import annotations

import argparse
import importlib.metadata
import multiprocessing
import re
import sys
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, NamedTuple

import gradwire
import numpy as np
import zstandard
from gradwire.dtypes import numpy_dtype

from bench.codec import peers
from bench.common import machine, samples
from bench.common.command import RoundTripError
from bench.common.reports import OUTPUT, write_report
from bench.common.tables import markdown_table

MODELS = {
    "openai/whisper-tiny": "speech to text",
    "distilbert/distilgpt2": "language model with stored masks",
    "HuggingFaceTB/SmolLM2-135M-Instruct": "chat model",
    "sentence-transformers/all-MiniLM-L6-v2": "text embeddings",
    "facebook/dinov2-small": "vision transformer",
    "timm/resnet18.a1_in1k": "convolutional network",
}
_HEADING = ["codec", "size", "compress, s", "decompress, s", "peak, MiB", "beyond the output, MiB"]
_LEGEND = (
    "Size is compressed over original. Times are CPU times of one thread, and the best of {runs} "
    "runs in which the codecs take turns. Each run has a process of its own and verifies its round "
    "trip. The peak is the resident memory that compressing adds to the loaded model.\n\n"
    "gradwire writes one archive with checksums, and `coder=huffman` keeps zstd out of it. The "
    "others get one tensor per call. ZipNN changes its input and so gets a copy, and zstd-1 codes "
    "the integers for it. Versions: zstandard {zstandard}, zipnn {zipnn}."
)
_MIB = 2**20

Model = list[samples.Tensor]


class Codec(NamedTuple):
    encode: Callable[[Model], list[Any]]
    decode: Callable[[list[Any], Model], list[Any]]  # It returns a buffer for each tensor.


class Cost(NamedTuple):
    size: int
    compress_s: float
    decompress_s: float
    peak_bytes: int


def _typed(model: Model) -> dict[str, Any]:
    return {x.name: x.bits.view(numpy_dtype(x.dtype.lower())) for x in model}


def gradwire_codec(**options: Any) -> Codec:
    return Codec(
        lambda model: [gradwire.compress_batch(_typed(model), **options)],
        lambda frames, _: list(gradwire.decompress_batch(frames[0]).values()),
    )


def peer_codec(peer: peers.Peer, fallback: peers.Peer) -> Codec:
    def coder(tensor: samples.Tensor) -> peers.Peer:
        return peer if tensor.dtype in peer.dtypes else fallback

    return Codec(
        lambda model: [coder(x).encode(x.bits.ravel(), x.dtype) for x in model],
        lambda frames, model: [
            coder(x).decode(frame, x.dtype) for frame, x in zip(frames, model, strict=True)
        ],
    )


def all_codecs() -> dict[str, Codec]:
    compressor, decompressor = zstandard.ZstdCompressor(level=1), zstandard.ZstdDecompressor()
    zstd = peers.Peer(
        lambda bits, _: compressor.compress(bits.data),
        lambda frame, _: decompressor.decompress(frame),
    )
    return {
        "level 2": gradwire_codec(),
        "level 2, `coder=huffman`": gradwire_codec(coder="huffman"),
        "zstd-1": peer_codec(zstd, zstd),
        "ZipNN": peer_codec(peers.zipnn(), zstd),
    }


def _status_bytes(field: str) -> int:
    (kib,) = re.findall(rf"{field}:\s*(\d+) kB", Path("/proc/self/status").read_text())
    return 1024 * int(kib)


def _run(codec: Codec, model: Model, results: Connection) -> None:
    Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
    resident, start = _status_bytes("VmRSS"), time.process_time()
    frames = codec.encode(model)
    compress_s, peak = time.process_time() - start, _status_bytes("VmHWM") - resident
    start = time.process_time()
    restored = codec.decode(frames, model)
    decompress_s = time.process_time() - start
    for tensor, values in zip(model, restored, strict=True):
        octets = values.tobytes() if isinstance(values, np.ndarray) else bytes(values)
        if octets != tensor.bits.tobytes():
            raise RoundTripError(f"{tensor.name}: other bytes came back")
    results.send(Cost(sum(map(len, frames)), compress_s, decompress_s, peak))


def measure(codec: Codec, model: Model) -> Cost:
    """Run in a child, so that no codec reuses the memory that another has freed."""
    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe(duplex=False)
    child = context.Process(target=_run, args=(codec, model, sender))
    child.start()
    child.join()
    if child.exitcode != 0:
        raise SystemExit(f"a measurement ended with status {child.exitcode}")
    return Cost(*receiver.recv())


def table(model: Model, codecs: dict[str, Codec], runs: int) -> str:
    size = sum(tensor.bits.nbytes for tensor in model)
    turns = [[measure(codec, model) for codec in codecs.values()] for _ in range(runs)]
    rows = []
    for name, costs in zip(codecs, zip(*turns, strict=True), strict=True):
        peak = max(cost.peak_bytes for cost in costs)
        rows.append(
            [
                name,
                f"{costs[0].size / size:.4f}",
                f"{min(cost.compress_s for cost in costs):.3f}",
                f"{min(cost.decompress_s for cost in costs):.3f}",
                f"{peak / _MIB:.0f}",
                f"{(peak - costs[0].size) / _MIB:.0f}",
            ]
        )
    return markdown_table(_HEADING, rows)


def _section(name: str, codecs: dict[str, Codec], runs: int) -> str:
    from huggingface_hub import hf_hub_download

    print(name, file=sys.stderr, flush=True)
    model = samples.read_tensors(Path(hf_hub_download(name, "model.safetensors")))
    size = sum(tensor.bits.nbytes for tensor in model)
    infos = gradwire.info_batch(gradwire.compress_batch(_typed(model)))
    with_zstd = sum(info.pipeline == "repeats" for info in infos.values())
    return (
        f"## {name}\n\n{MODELS.get(name, 'model').capitalize()}, {size / _MIB:.0f} MiB of "
        f"{samples.dtypes_of(model)}. Level 2 uses zstd for {with_zstd} of {len(model)} tensors."
        f"\n\n{table(model, codecs, runs)}"
    )


def require_packages(parser: argparse.ArgumentParser, *names: str) -> dict[str, str]:
    """Return the packages' versions, or stop with the command that installs them."""
    try:
        return {name: importlib.metadata.version(name) for name in names}
    except importlib.metadata.PackageNotFoundError as error:
        parser.error(f"{error.name} is missing: pip install -r bench/codec/requirements.txt")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("models", nargs="*", default=list(MODELS), help="names on the Hub")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--output", type=Path, default=OUTPUT / "codec")
    args = parser.parse_args()
    versions = require_packages(parser, "zstandard", "zipnn", "huggingface_hub")
    about, codecs = machine.provenance(), all_codecs()
    sections = [_section(name, codecs, args.runs) for name in args.models]
    legend = _LEGEND.format(runs=args.runs, **versions)
    print(write_report(args.output / "models.md", "Whole models", about, legend, *sections))


if __name__ == "__main__":
    main()
