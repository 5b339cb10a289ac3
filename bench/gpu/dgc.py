"""The time of dgc's kernels on a GPU, beside three copies and the same in PyTorch's operations.

The gradients are normal noise in the shapes of BERT and VGG16, in buckets of DDP's size. Each step
adds them with momentum, selects 0.1%, and decodes two parties' messages. A time is the median
between two CUDA events, once the residuals have piled up. The host queues a step ahead of them.
"""

import argparse
import itertools
import math
import statistics
from collections.abc import Callable, Iterator

import torch
from gradwire import _core

Shapes = list[tuple[int, ...]]
SPEC, KEEP, MOMENTUM, PARTIES = "dgc(warmup=0,momentum=0.9)", 0.001, 0.9, 2
BUCKET_VALUES = 25 * 2**20 // 4
_BLOCK = [(768, 768), (768,)] * 4 + [(3072, 768), (3072,), (768, 3072)] + [(768,)] * 5
_WIDTHS = [3, 64, 64, 128, 128, 256, 256, 256, 512, 512, 512, 512, 512, 512]
_LAYERS = [(after, before, 3, 3) for before, after in itertools.pairwise(_WIDTHS)]
_LAYERS += [(4096, 25088), (4096, 4096), (1000, 4096)]  # type: ignore[list-item]
MODELS: dict[str, Shapes] = {
    "bert": [(30522, 768), (512, 768), (2, 768), (768,), (768,), *_BLOCK * 12, (768, 768), (768,)],
    "vgg16": [shape for weight in _LAYERS for shape in (weight, weight[:1])],
    "tiny": [(300, 40), (40,)],
}


def buckets_of(shapes: Shapes) -> Iterator[Shapes]:
    bucket: Shapes = []
    for shape in reversed(shapes):
        bucket.append(shape)
        if sum(map(math.prod, bucket)) >= BUCKET_VALUES:
            yield bucket
            bucket = []
    yield from [bucket] if bucket else []


class Kernels:
    """The other party's message is a copy of this one's."""

    def __init__(self, shapes: Shapes, gradient: torch.Tensor) -> None:
        self._stream = torch.cuda.current_stream().cuda_stream
        memory = _core.DeviceMemory(_core.open_gpu(0, self._stream), self._stream, 8, self._stream)
        self._state, self._buckets = _core.LossyState(SPEC, 0, PARTIES), []
        self._workspace = torch.zeros(0, dtype=torch.uint8, device="cuda")
        address = gradient.data_ptr()
        for index, own in enumerate(buckets_of(shapes)):
            tensors = [(f"{index}.{k}", shape, False) for k, shape in enumerate(own)]
            plan = _core.LossyBucket(self._state, index, "f32", tensors)
            self._buckets.append((_core.SparseBucket(memory), plan, (address, "f32")))
            address += plan.bytes()

    def queue(self) -> None:
        for bucket, plan, values in self._buckets:
            bucket.begin(self._state, plan, 0, values, [], None, 1, None, 1, 0)
            if len(self._workspace) < bucket.workspace_bytes:
                self._workspace = self._workspace.new_zeros(bucket.workspace_bytes)
            while moves := bucket.next(self._workspace.data_ptr(), self._stream):
                sent = self._workspace.narrow(0, moves[0].send_at, moves[0].send_bytes)
                self._workspace.narrow(0, moves[0].receive_at, len(sent)).copy_(sent)

    def end(self) -> None:
        assert all(bucket.check() for bucket, _, _ in self._buckets)
        self._state.end_step(True)


class Operations:
    """As the paper describes it, with a threshold from 1% of each tensor."""

    def __init__(self, shapes: Shapes, gradient: torch.Tensor) -> None:
        self._sizes, self._gradient = list(map(math.prod, shapes)), gradient
        self._momentum, self._residual = torch.zeros_like(gradient), torch.zeros_like(gradient)

    def queue(self) -> None:
        momentum, residual, first, chosen = self._momentum, self._residual, 0, []
        residual.add_(momentum.mul_(MOMENTUM).add_(self._gradient))
        for magnitudes in residual.abs().split(self._sizes):
            count, sample = math.ceil(KEEP * len(magnitudes)), magnitudes[::101]
            threshold = sample.topk(max(1, count // 101), sorted=False).values.min()
            chosen.append((magnitudes >= threshold).nonzero().view(-1)[:count] + first)
            first += len(magnitudes)
        values = residual[indices := torch.cat(chosen)]
        momentum.index_fill_(0, indices, 0)
        residual.index_fill_(0, indices, 0)
        self._gradient.zero_()
        self._gradient.index_add_(
            0, indices.repeat(PARTIES), values.repeat(PARTIES), alpha=1 / PARTIES
        )


def milliseconds(
    gradient: torch.Tensor, steps: int, queue: Callable[[], object], end: Callable[[], object] = int
) -> float:
    times = []
    for step in range(steps):
        began, ended = torch.cuda.Event(enable_timing=True), torch.cuda.Event(enable_timing=True)
        for _ in range(1 if step < steps - 9 else 12):
            gradient.normal_()
        began.record()
        queue()
        ended.record()
        ended.synchronize()
        end()
        times.append(began.elapsed_time(ended))
    return float(statistics.median(times[-9:]))


def row_of(name: str, steps: int) -> str:
    shapes = MODELS[name]
    gradient = torch.empty(sum(map(math.prod, shapes)), device="cuda")
    kernels, other = Kernels(shapes, gradient), torch.empty_like(gradient)
    ours = milliseconds(gradient, steps, kernels.queue, kernels.end)
    copies = 3 * milliseconds(gradient, 9, lambda: other.copy_(gradient))
    plain = milliseconds(gradient, steps, Operations(shapes, gradient).queue)
    cells = f"{len(gradient) / 1e6:.0f} | {ours:.2f} | {ours / copies:.2f} | {ours / plain:.3f}"
    return f"| {name} | {cells} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--models", nargs="+", default=["bert", "vgg16"], choices=MODELS)
    parser.add_argument("--steps", type=int, default=200)
    args = parser.parse_args()
    print("| Model | Million values | ms | Over three copies | Over PyTorch's operations |")
    print("|---|--:|--:|--:|--:|", *(row_of(name, args.steps) for name in args.models), sep="\n")


if __name__ == "__main__":
    main()
