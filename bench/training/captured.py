"""Find captured gradients, and capture those that are missing."""

import subprocess
import sys
from pathlib import Path


def autocast_capture(folder: Path, model: str, micro_batches: int) -> Path:
    return folder / f"{model}-autocast-{micro_batches}.safetensors"


def capture_missing(models: set[str], folder: Path, seed: int = 0) -> None:
    if missing := [m for m in sorted(models) if not (folder / f"{m}-f32.safetensors").exists()]:
        _capture(folder, seed, "--models", *missing)


def capture_missing_autocast(model: str, counts: set[int], folder: Path, seed: int = 0) -> None:
    """counts: the numbers of accumulated micro-batches."""
    if missing := [str(n) for n in counts if not autocast_capture(folder, model, n).exists()]:
        _capture(folder, seed, "--models", model, "--autocast", *missing)


def _capture(folder: Path, seed: int, *options: str) -> None:
    capture = [sys.executable, "-m", "bench.training.capture", str(folder), f"--seed={seed}"]
    if subprocess.run([*capture, *options], check=False).returncode:
        sys.exit("capturing gradients failed; it needs the `pretrained` extra and Hugging Face")
