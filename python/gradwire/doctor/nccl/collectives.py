"""Timing the common collectives on seeded data, and hashing what they return."""

from __future__ import annotations

import hashlib
import itertools
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from gradwire.doctor.job import AUTOCAST, Job, torch_dtype
from gradwire.doctor.nccl.samples import Samples, accumulated_passes

NEW, UPDATED, FROZEN = "new values", "updated weights", "frozen weights"
_REDUCTIONS = ("all-reduce", "reduce-scatter")
_OPERATIONS = (*_REDUCTIONS, "all-gather", "broadcast", "all-to-all", "send")
CASES = [
    *((operation, NEW) for operation in _OPERATIONS),
    ("all-gather", UPDATED),
    ("all-gather", FROZEN),
    ("broadcast", UPDATED),
]
#: The first step connects. The plugin stores weights when it sees them again.
_WARM_UP = {NEW: 1, UPDATED: 3, FROZEN: 3}
_TIMED_STEPS = 3
#: These are elements per rank. NCCL chooses its protocol and algorithm by size.
_SMALL, _MEDIUM, _LEAST_LARGE = 101, 30_001, 2**18
_MOST_ELEMENTS, _LONG_ENOUGH_S = 2**25, 0.1


def dtype_of(job: Job, operation: str) -> str:
    """With autocast only the gradients are in float32. Weights and activations have 16 bits."""
    return job.dtype if operation in _REDUCTIONS else AUTOCAST.get(job.dtype, job.dtype)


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
        self._dtype = torch_dtype(job.dtype)
        self._world: int = dist.get_world_size()

    def choose_size(self) -> int:
        """Return a size that outlasts latency. This sends zeros, so it is only for plain NCCL."""
        elements = _LEAST_LARGE * self._world
        while 2 * elements <= min(self._job.parameters, _MOST_ELEMENTS):
            zeros = torch.zeros(elements, dtype=self._dtype, device=self._device)
            seconds = min(self._step("all-reduce", zeros)[1] for _ in range(2))
            if self._largest(seconds) > _LONG_ENOUGH_S:
                break
            elements *= 2
        return elements

    def measure(self, large: int) -> Iterator[Sample]:
        sizes = (_SMALL * self._world, _MEDIUM * self._world, large)
        for index, (elements, (operation, data)) in enumerate(itertools.product(sizes, CASES)):
            count = elements // self._world if operation == "all-gather" else elements
            seed = index * self._world + dist.get_rank()
            sources = self._sources(operation, data, Samples(count, seed, self._device))
            # A pause between steps would let a rate-limited link save up for a burst.
            steps = [self._step(operation, source) for source in sources]
            digest = hashlib.sha256()
            for result, _ in steps:
                digest.update(result.cpu().view(torch.uint8).numpy())
            seconds = [step[1] for step in steps[-_TIMED_STEPS:]]
            del steps
            yield Sample(operation, data, elements, seconds, digest.hexdigest())

    def _sources(self, operation: str, data: str, samples: Samples) -> list[Tensor]:
        """Only weights recur, since the plugin would send any other repetition as a reference."""
        dtype, steps = dtype_of(self._job, operation), range(_WARM_UP[data] + _TIMED_STEPS)
        if operation in _REDUCTIONS:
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
    has_new_names = hasattr(dist, "all_gather_single")
    if operation == "all-reduce":
        dist.all_reduce(result)
    elif operation == "broadcast":
        dist.broadcast(result, 0)
    elif operation == "all-gather":
        gather = dist.all_gather_single if has_new_names else dist.all_gather_into_tensor
        gather(result, source)
    elif operation == "reduce-scatter":
        scatter = dist.reduce_scatter_single if has_new_names else dist.reduce_scatter_tensor
        scatter(result, source)
    elif operation == "all-to-all":
        dist.all_to_all_single(result, source)
    else:
        rank, world = dist.get_rank(), dist.get_world_size()
        send = dist.P2POp(dist.isend, source, (rank + 1) % world)
        receive = dist.P2POp(dist.irecv, result, (rank - 1) % world)
        for work in dist.batch_isend_irecv([send, receive]):
            work.wait()
