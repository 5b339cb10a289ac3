"""Timing and checking DDP steps with synthetic gradients."""

from __future__ import annotations

import contextlib
import gc
import math
import statistics
import time
from collections.abc import Iterator
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

import gradwire.torch
from gradwire.doctor.job import AUTOCAST, Cost, Job, torch_dtype
from gradwire.torch._config.spec import parse_spec

PLAIN, FP16_HOOK = "plain", "fp16_hook"
_ROWS, _COLUMNS = 768, 1024
_WARM_UP, _STEPS = 2, 3  # DDP rebuilds its buckets in the second step
_LEAST_ELEMENTS, _MOST_ELEMENTS = 2**16, 2**25
_LONGEST_PAUSE_S = 0.4  # enough for TCP to take a connection for idle


@dataclass(frozen=True)
class Contender:
    name: str  #: PLAIN, FP16_HOOK or a spec
    sums_nodes_first: bool = False

    @property
    def is_gradwire(self) -> bool:
        return self.name not in (PLAIN, FP16_HOOK)

    @property
    def is_lossy(self) -> bool:
        if not self.is_gradwire:
            return self.name == FP16_HOOK
        spec = parse_spec(self.name)
        return spec.is_lossy or spec.cast is not None or spec.is_blockwise

    @property
    def arguments(self) -> str:
        """Of ``attach``, after the model."""
        return f'"{self.name}"' + (', local_group="auto"' if self.sums_nodes_first else "")


@dataclass(frozen=True)
class Trial:
    cost: Cost
    samples: list[tuple[int, float]]  #: elements and seconds
    relative_error: float  #: of the mean gradient
    fault: str | None  #: what is wrong with the results


def run_trial(contender: Contender, job: Job, elements: float, device: torch.device) -> Trial:
    """Time about so many elements, and a quarter of them. All ranks call it alike."""
    many = min(int(min(max(elements, _LEAST_ELEMENTS), _MOST_ELEMENTS)), job.parameters)
    samples, faults = [], []
    for size in (many // 4, many):
        gradients = _Gradients(size, job.dtype, device, job.micro_batches)
        with _replicated(gradients, contender) as model:
            pause_s = min(job.idle_s, _LONGEST_PAUSE_S)
            pauses = [0.0] * _WARM_UP + [pause_s] * _STEPS
            steps = [_step_s(model, pause, device) for pause in pauses]
        samples.append((gradients.size, _largest(statistics.median(steps[_WARM_UP:]), device)))
        error = _largest(gradients.relative_error(), device)
        faults.append(_fault(contender, gradients, error, device))
    return Trial(Cost.fit(*samples), samples, error, next(filter(None, faults), None))


def backend_bytes_per_s(device: torch.device, round_trip_s: float) -> float:
    """Bytes per second that the default group all-reduces, on a tensor that outlasts latency."""
    for size in (2**power for power in range(18, 27, 2)):
        tensor = torch.zeros(size // 4, device=device)
        for _ in range(2):
            began = time.perf_counter()
            dist.all_reduce(tensor)
            tensor[0].item()
        seconds = _largest(time.perf_counter() - began, device)
        if seconds > max(0.1, 6 * round_trip_s):
            break
    return float(size / seconds)


class _Replay(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: torch.autograd.function.FunctionCtx,
        x: torch.Tensor,
        weight: torch.Tensor,
        gradient: torch.Tensor,
    ) -> torch.Tensor:
        ctx.save_for_backward(gradient)
        return x.clone()

    @staticmethod
    def backward(
        ctx: torch.autograd.function.FunctionCtx, upstream: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor, None]:
        return upstream, ctx.saved_tensors[0].view_as(ctx.saved_tensors[0]), None


class _Gradients(torch.nn.Module):
    """Gives each weight rows of one random matrix as its gradient, other rows on each rank."""

    def __init__(self, elements: int, dtype: str, device: torch.device, passes: int) -> None:
        super().__init__()
        generator = torch.Generator().manual_seed(0)
        scales = torch.randn(_ROWS, 1, generator=generator).mul(0.5).exp() / 64
        matrix = torch.zeros(_ROWS, _COLUMNS)
        for _ in range(passes):
            term = torch.randn(_ROWS, _COLUMNS, generator=generator) * scales / passes
            matrix += term.to(torch_dtype(AUTOCAST.get(dtype, dtype)))
        self.dtype = torch_dtype(dtype)
        self._matrix = matrix.to(self.dtype)
        rows = max(round(elements / _COLUMNS), 1)
        self.size = rows * _COLUMNS
        own = self._matrix.roll(dist.get_rank(), 0).to(device)
        self._own = [own[: rows - start].clone() for start in range(0, rows, _ROWS)]
        self.weights = torch.nn.ParameterList(map(torch.zeros_like, self._own))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        for weight, gradient in zip(self.weights, self._own, strict=True):
            x = _Replay.apply(x, weight, gradient)
        return x

    def relative_error(self) -> float:
        """The distance from the mean over all ranks, which is computed without communication."""
        world, mean = dist.get_world_size(), torch.zeros(_ROWS, _COLUMNS)
        for rank in range(world):
            mean += self._matrix.roll(rank, 0).float() / world
        error = norm = 0.0
        for weight in self.weights:
            error += float((weight.grad.cpu().float() - mean[: len(weight)]).square().sum())
            norm += float(mean[: len(weight)].square().sum())
        return math.sqrt(error / norm) if math.isfinite(error) else math.inf

    def checksum(self) -> int:
        words = (weight.grad.cpu().view(torch.int16) for weight in self.weights)
        return sum(int(word.sum()) for word in words)


@contextlib.contextmanager
def _replicated(module: _Gradients, contender: Contender) -> Iterator[DistributedDataParallel]:
    # Broadcasting the weights would take as long as a plain step.
    has_option = "init_sync" in DistributedDataParallel.__init__.__code__.co_varnames
    options = {"init_sync": False} if has_option else {}
    model = DistributedDataParallel(module, gradient_as_bucket_view=True, **options)
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(gc.collect)
        if contender.name == FP16_HOOK:
            model.register_comm_hook(None, fp16_compress_hook)
        elif contender.is_gradwire:
            local_group = "auto" if contender.sums_nodes_first else None
            state = gradwire.torch.attach(model, contender.name, local_group=local_group)
            cleanup.callback(state.close)
        yield model
        dist.barrier()


def _step_s(model: DistributedDataParallel, pause_s: float, device: torch.device) -> float:
    time.sleep(pause_s)
    began = time.perf_counter()
    model.zero_grad()
    model(torch.zeros((), device=device, requires_grad=True)).backward()
    next(model.parameters()).grad[0, 0].item()  # waits for the device
    return time.perf_counter() - began


def _fault(
    contender: Contender, gradients: _Gradients, error: float, device: torch.device
) -> str | None:
    checksum = gradients.checksum() % 2**24  # exact in float32
    if _largest(checksum, device) != -_largest(-checksum, device):
        return "the ranks have different gradients"
    # Each addition rounds once. What a lossy method leaves of a gradient cannot be bounded.
    precision = torch.finfo(torch.float16 if contender.name == FP16_HOOK else gradients.dtype).eps
    is_method = contender.is_gradwire and contender.is_lossy
    if math.isinf(error) or (error > precision * dist.get_world_size() and not is_method):
        return f"the mean gradient has a relative error of {error:.2g}"
    return None


def _largest(value: float, device: torch.device) -> float:
    tensor = torch.tensor([value], dtype=torch.float32, device=device)
    dist.all_reduce(tensor, dist.ReduceOp.MAX)
    return float(tensor)
