"""Timing the common collectives on seeded data, and hashing what they return."""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from gradwire.doctor.job import AUTOCAST, Job, torch_dtype
from gradwire.doctor.nccl.samples import Samples, accumulated_passes

NEW, UPDATED, FROZEN = "new values", "updated weights", "frozen weights"
REDUCTIONS = ("all-reduce", "reduce-scatter")
_OPERATIONS = (*REDUCTIONS, "all-gather", "broadcast", "all-to-all", "send")
CASES = [
    *((operation, NEW) for operation in _OPERATIONS),
    ("all-gather", UPDATED),
    ("all-gather", FROZEN),
    ("broadcast", UPDATED),
]
#: The first step connects. The plugin stores weights when it sees them again.
_WARM_UP = {NEW: 1, UPDATED: 3, FROZEN: 3}
_TIMED_STEPS = 3
#: This is an operation, its kind of data, and the elements of its whole tensor.
Planned = tuple[str, str, int]


def dtype_of(job: Job, operation: str) -> str:
    """With autocast only the gradients are in float32. Weights and activations have 16 bits."""
    return job.dtype if operation in REDUCTIONS else AUTOCAST.get(job.dtype, job.dtype)


class Sample(NamedTuple):
    """What one rank found for one case and size."""

    operation: str
    data: str
    elements: int  #: This counts the whole tensor, not a rank's shard.
    seconds: list[float]
    digest: str  #: It covers the results of all steps, including the untimed ones.


class Collectives:
    """All ranks of the default group use it alike. It calls ``on_progress`` before each step."""

    def __init__(
        self, job: Job, kind: str, device: torch.device, on_progress: Callable[[], None]
    ) -> None:
        self._job, self._device, self._on_progress = job, device, on_progress
        self._passes = accumulated_passes(job, kind)
        self._world: int = dist.get_world_size()

    def seconds_of(self, operation: str, elements: int) -> float:
        """Return the slowest rank's time. This sends zeros, so it is only for plain NCCL."""
        dtype = torch_dtype(dtype_of(self._job, operation))
        zeros = torch.zeros(self._count(operation, elements), dtype=dtype, device=self._device)
        return self._largest(self._step(operation, zeros)[1])

    def measure(self, index: int, operation: str, data: str, elements: int) -> Sample:
        """``index`` selects the data, and must differ between the calls of a run."""
        seed = index * self._world + dist.get_rank()
        samples = Samples(self._count(operation, elements), seed, self._device)
        # A pause between steps would let a rate-limited link save up for a burst.
        steps = [self._step(operation, each) for each in self._sources(operation, data, samples)]
        digest = hashlib.sha256()
        for result, _ in steps:
            digest.update(result.cpu().view(torch.uint8).numpy())
        seconds = [step[1] for step in steps[-_TIMED_STEPS:]]
        return Sample(operation, data, elements, seconds, digest.hexdigest())

    def _count(self, operation: str, elements: int) -> int:
        return elements // self._world if operation == "all-gather" else elements

    def _sources(self, operation: str, data: str, samples: Samples) -> list[Tensor]:
        """Only weights recur, since the plugin would send any other repetition as a reference."""
        dtype, steps = dtype_of(self._job, operation), range(_WARM_UP[data] + _TIMED_STEPS)
        if operation in REDUCTIONS:
            return [samples.gradient(dtype, self._world, self._passes) for _ in steps]
        if data == NEW:
            return [samples.normal().to(torch_dtype(dtype)) for _ in steps]
        weights = samples.weights(dtype, self._job.learning_rate if data == UPDATED else 0)
        return [next(weights) for _ in steps]

    def _step(self, operation: str, source: Tensor) -> tuple[Tensor, float]:
        self._on_progress()
        count, world = len(source), self._world
        counts = {"all-gather": count * world, "reduce-scatter": count // world}
        is_in_place = operation in ("all-reduce", "broadcast")
        result = source if is_in_place else source.new_zeros(counts.get(operation, count))
        self._largest(0)  # All ranks start together, with idle devices.
        began = time.perf_counter()
        _start(operation, result, source)
        result[0].item()  # This waits for the current stream, which waits for NCCL's.
        return result, time.perf_counter() - began

    def _largest(self, value: float) -> float:
        tensor = torch.tensor([value], dtype=torch.float32, device=self._device)
        dist.all_reduce(tensor, dist.ReduceOp.MAX)
        return float(tensor)


def _start(operation: str, result: Tensor, source: Tensor) -> None:
    if operation == "all-reduce":
        dist.all_reduce(result)
    elif operation == "broadcast":
        dist.broadcast(result, 0)
    elif operation == "all-gather":
        dist.all_gather_single(result, source)
    elif operation == "reduce-scatter":
        dist.reduce_scatter_single(result, source)
    elif operation == "all-to-all":
        dist.all_to_all_single(result, source)
    else:
        rank, world = dist.get_rank(), dist.get_world_size()
        send = dist.P2POp(dist.isend, source, (rank + 1) % world)
        receive = dist.P2POp(dist.irecv, result, (rank - 1) % world)
        for work in dist.batch_isend_irecv([send, receive]):
            work.wait()
