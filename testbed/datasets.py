"""Fashion-MNIST and English text for accuracy benchmarks, read from Debian packages."""

from __future__ import annotations

import gzip
import re
from pathlib import Path
from typing import Literal

import torch

FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")
DICTIONARY = Path("/usr/share/dictd/gcide.dict.dz")

_PIXEL_MEAN, _PIXEL_STD = 72.94, 90.02  # of the training images
_FRONT_MATTER_BYTES = 2**17  # skips the dictionary's licence and preface


def fashion_mnist(split: Literal["train", "test"]) -> tuple[torch.Tensor, torch.Tensor]:
    """Return standardised float32 images of shape (n, 1, 28, 28) and their int64 labels."""
    prefix = {"train": "train", "test": "t10k"}[split]

    def read(name: str, header_bytes: int) -> torch.Tensor:
        data = _read(FASHION_MNIST / f"{prefix}-{name}-ubyte.gz", "dataset-fashion-mnist")
        return torch.frombuffer(bytearray(data), dtype=torch.uint8, offset=header_bytes)

    images = read("images-idx3", 16).view(-1, 1, 28, 28).float()
    return images.sub_(_PIXEL_MEAN).div_(_PIXEL_STD), read("labels-idx1", 8).long()


def english_text(size: int = 2**22) -> bytes:
    """Return `size` ASCII bytes of the GCIDE dictionary, without indentation and source tags."""
    data = _read(DICTIONARY, "dict-gcide", _FRONT_MATTER_BYTES + 2 * size + 2**12)
    text = data[_FRONT_MATTER_BYTES:].decode("ascii", "ignore").replace("[1913 Webster]", "")
    text = " ".join(text.split())
    if len(text) < size:
        raise ValueError(f"{DICTIONARY} has {len(text)} bytes of text, fewer than {size}")
    return text[:size].encode()


def definitions(subjects: list[str]) -> list[list[str]]:
    """Return the distinct definitions that GCIDE labels with each subject, such as "Bot."."""
    text = _read(DICTIONARY, "dict-gcide").decode("ascii", "ignore")
    found = (
        re.findall(rf"\({re.escape(name)}\)\s+([A-Z][^\[.]{{40,}})", text) for name in subjects
    )
    return [list(dict.fromkeys(" ".join(entry.split()) for entry in entries)) for entries in found]


def _read(path: Path, package: str, size: int = -1) -> bytes:
    if not path.is_file():
        raise FileNotFoundError(f"{path} is missing; install it with: apt-get install {package}")
    with gzip.open(path) as file:
        return file.read(size)
