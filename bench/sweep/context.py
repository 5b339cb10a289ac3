"""What a section of the sweep works with."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
import zstandard

from bench.sweep import timing
from bench.sweep.inputs import Array, Inputs
from bench.sweep.native import Native


class Baseline(NamedTuple):
    name: str
    cost: float


def zstd(x: Array) -> Baseline:
    """This is also the baseline of decoding, because zstd merely copies what it has not shrunk."""
    compress = zstandard.ZstdCompressor(level=1).compress
    return Baseline("zstd -1", timing.of_call(compress, x.reshape(-1).view(np.uint8)))


@dataclass(frozen=True)
class Context:
    inputs: Inputs
    native: Native
    command: Path
    folder: Path  #: for the section's files
    largest: int  #: bytes of an input
    pattern: re.Pattern[str]

    def sizes(self, *sizes: int) -> list[int]:
        return [size for size in sizes if size <= self.largest]

    def specs(self, specs: Iterable[str]) -> list[str]:
        return [spec for spec in specs if self.pattern.search(spec)]
