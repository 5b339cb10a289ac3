"""The bytes that each rank contributes, prepared once and kept under build/nccl/inputs."""

import hashlib
import random
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from bench.training.captured import autocast_capture, capture_missing, capture_missing_autocast
from testbed import ROOT
from testbed.nccl.ranks import FOLDER

MODEL, CAPTURES = "gpt2", ROOT / "build/gradients"
ELEMENTS = 24_000_000
BUCKET_BYTES = 25 * 2**20  # DDP's default
SMALL_BYTES, SMALL_COUNT = 64, 1000


@dataclass(frozen=True)
class Data:
    label: str
    nccl_type: str
    #: Gradients are converted to these PyTorch types in turn. Without any, the bytes are random.
    conversions: tuple[str, ...] = ()
    bucket_bytes: int = BUCKET_BYTES
    #: This many passes under autocast have accumulated. With 0, there is one pass in float32.
    micro_batches: int = 0
    #: Each host stands for so many ranks, and contributes their sum.
    ranks_per_host: int = 1


DATA = {
    "bf16": Data("bf16", "bf16", ("bfloat16",)),
    "autocast": Data("autocast", "f32", ("float32",), micro_batches=1),
    "accumulated": Data("autocast, 4 micro-batches", "f32", ("float32",), micro_batches=4),
    "sums": Data("autocast, 12 ranks per host", "f32", ("float32",), ranks_per_host=12),
    "f16": Data("f16", "f16", ("float16",)),
    "f32": Data("f32", "f32", ("float32",)),
    # Sums of random bytes modulo 256 are as random as their terms.
    "random": Data("random bytes", "u8"),
    "small": Data(f"{SMALL_COUNT} x {SMALL_BYTES} bytes", "u8", bucket_bytes=SMALL_BYTES),
}


def prepare(name: str, hosts: int, elements: int, gradients: Path | None) -> list[Path]:
    """Return a file for each rank."""
    data, stem = DATA[name], f"{name}-{hosts}-{elements}-"
    version = f"seeded{data.micro_batches}"
    if data.conversions and gradients:
        source = f"{gradients.resolve()} {gradients.stat().st_mtime_ns}"
        version = hashlib.sha256(source.encode()).hexdigest()[:12]
    paths = [FOLDER / "inputs" / f"{stem}{version}.{rank}" for rank in range(hosts)]
    if not all(path.exists() for path in paths):
        if data.ranks_per_host > 1:
            if gradients:
                raise ValueError(f"{name} needs a batch for each rank, so it takes no --gradients")
            contents = _sums(data.ranks_per_host, hosts, elements)
        elif data.conversions:
            contents = _gradients(gradients, data, hosts, elements)
        else:
            size = SMALL_COUNT * SMALL_BYTES if name == "small" else 2 * elements
            contents = (random.Random(rank).randbytes(size) for rank in range(hosts))
        paths[0].parent.mkdir(parents=True, exist_ok=True)
        for outdated in paths[0].parent.glob(f"{stem}*"):
            outdated.unlink()
        for path, content in zip(paths, contents, strict=True):
            partial = path.with_suffix(".partial")
            partial.write_bytes(content)
            partial.replace(path)
    return paths


def _sums(ranks: int, hosts: int, elements: int) -> Iterator[bytes]:
    """Add the autocast gradients of each host's ranks, after dividing them as DDP does."""
    import torch

    from bench.training.capture import backward_passes, save
    from bench.training.replay import load_sample

    for host in range(hosts):
        sums: dict[str, torch.Tensor] = {}
        for parameters in backward_passes(MODEL, host, ranks, autocast=True):
            for key, parameter in parameters.items():
                sums[key] = parameter.grad.mul_(1 / (hosts * ranks)).add_(sums.get(key, 0))
                parameter.grad = None
        with tempfile.TemporaryDirectory() as folder:
            save(sums, path := Path(folder, "sums"))
            yield b"".join(tensor.numpy().tobytes() for tensor in load_sample(path, elements))


def _gradients(path: Path | None, data: Data, hosts: int, elements: int) -> Iterator[bytes]:
    """Each rank's gradient is multiplied by 1 / ranks, as in DDP and FSDP.

    Without a file, each rank has the gradient of a batch of its own. With one, it has the rows of
    that file in a different rotation. Those differ more in scale, so their sums compress less.
    """
    # These imports take seconds, and most runs find their inputs prepared.
    import torch

    from bench.training.replay import load_sample

    for rank in range(hosts):
        if path is None:
            folder = CAPTURES / f"seed{rank}" if rank else CAPTURES
            if data.micro_batches:
                capture_missing_autocast(MODEL, {data.micro_batches}, folder, seed=rank)
                captured = autocast_capture(folder, MODEL, data.micro_batches)
            else:
                capture_missing({MODEL}, folder, seed=rank)
                captured = folder / f"{MODEL}-f32.safetensors"
            tensors = load_sample(captured, elements)
        else:
            tensors = [tensor.roll(rank, 0) for tensor in load_sample(path, elements)]
        values = torch.cat([tensor.flatten() for tensor in tensors])
        for name in data.conversions:
            values = values.to(getattr(torch, name))
        yield (values * (1 / hosts)).view(torch.uint8).numpy().tobytes()
