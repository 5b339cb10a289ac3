"""What a race sends: the interface, and two kinds of traffic that repeat one operation."""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import ml_dtypes
import numpy as np

from bench.nccl.collectives.cluster import Cluster
from testbed.nccl.ranks import ask_all

#: These are one rank's buffers by name, as values or as files.
Buffers = dict[str, np.ndarray | Path]
#: The job computes for this long between two series.
_PAUSE_S = 0.01
#: Shifting by an odd number of values keeps their statistics, but no block recurs.
_SHIFT_BYTES = 134


class Traffic(Protocol):
    @property
    def outputs(self) -> list[str]:
        """The buffers that hold a step's results."""

    def inputs(self, ranks: int) -> Iterator[list[Buffers]]:
        """Yield the buffers of each rank that are new in a step, until there are no more."""

    def run(self, cluster: Cluster) -> float:
        """Run a step, and return its seconds."""


def normal_bf16(size: int, seed: Sequence[int]) -> np.ndarray:
    """Return `size` bytes of values like activations, which no framework scales."""
    values = np.random.default_rng(seed).standard_normal(size // 2, np.float32)
    return values.astype(ml_dtypes.bfloat16)


@dataclass(frozen=True)
class AllReduces:
    """A step sums one bucket after another. The ranks shift their terms in every step."""

    terms: Sequence[np.ndarray | Path]
    nccl_type: str
    bucket_bytes: int

    @property
    def outputs(self) -> list[str]:
        return ["sum"]

    def inputs(self, ranks: int) -> Iterator[list[Buffers]]:
        yield [{"input": self.terms[rank]} for rank in range(ranks)]

    def run(self, cluster: Cluster) -> float:
        command = f"time world input sum {self.nccl_type} {self.bucket_bytes} 1"
        return float(ask_all(cluster.ranks, command)[0].split()[0])


@dataclass(frozen=True)
class Series:
    """A step queues broadcasts, all-gathers or sends at once, and lasts until all ranks end."""

    operation: str
    size: int
    count: int
    is_repeated: bool

    @property
    def outputs(self) -> list[str]:
        return ["gathered" if self.operation == "all_gather" else "data"]

    def inputs(self, ranks: int) -> Iterator[list[Buffers]]:
        seeds = ([self.size, self.is_repeated, rank] for rank in range(ranks))
        yield [{"data": normal_bf16(self.count * self.size, seed)} for seed in seeds]

    def run(self, cluster: Cluster) -> float:
        if not self.is_repeated:
            # Only a transfer may bring the receiver's copy up to date.
            senders = cluster.ranks if self.operation == "all_gather" else cluster.ranks[:1]
            ask_all(senders, f"shift data {_SHIFT_BYTES}")
        time.sleep(_PAUSE_S)
        answers = ask_all(cluster.ranks, f"series world {self.operation} data {self.size}")
        times = [float(word) for answer in answers for word in answer.split()]
        return max(times) - min(times)
