"""``Layout``: describes a flat buffer to the session, and to the ranks that compare it.

The tensors lie densely one behind the other, each in its own order of strides, as in DDP's buckets.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
import torch.distributed as dist

EXCHANGED = {torch.float32, torch.float64, torch.bfloat16, torch.float16}
REDUCE_SCATTER, ALL_GATHER, ALL_REDUCE = "reduce_scatter", "all_gather", "all_reduce"

Shape = tuple[int, ...]
type Operator = dist.ReduceOp | dist.ReduceOp.RedOpType


class BucketTensor(NamedTuple):
    """One tensor of a bucket."""

    shape: Shape  #: in memory order
    group: int = 0  #: This is its group in ``Rules``. The model's own spec codes group 0.

    def line(self, k: int, name: str = "") -> str:
        """What ranks compare of tensor k."""
        by = f", by rule {self.group}" if self.group else ""
        called = f", {name!r}," if name else ""
        return f"tensor {k}{called} of shape {self.shape}{by}"


Tensors = tuple[BucketTensor, ...]


class Layout(NamedTuple):
    """What an exchange depends on beside values; the same on all ranks, unlike addresses."""

    bucket: int  #: or the number of an FSDP module
    dtype: str  #: in which the values travel
    tensors: tuple[BucketTensor, ...]  #: of one shard, except in an all-reduce
    is_last: bool | None = None  #: Whether a DDP bucket ends its step; None outside DDP.
    names: tuple[str, ...] = ()  #: Naming the tensors selects the lossy or blockwise method.
    operation: str = ALL_REDUCE
    sends_deltas: bool = False  #: an all-gather, for which ranks keep a copy of the last one
    is_split: bool = False  #: a node's ranks exchange a share each, and do the rest on the device
    #: Plain training needs only a reduce-scatter here, so the statistics compare with that.
    replaces_reduce_scatter: bool = False

    @property
    def shapes(self) -> tuple[Shape, ...]:
        return tuple(tensor.shape for tensor in self.tensors)

    @property
    def is_by_parameter(self) -> bool:
        """Tell whether a rank's share is the parameters that it codes, and not an equal run."""
        return self.is_split and bool(self.names) and self.operation == ALL_REDUCE

    @property
    def label(self) -> str:
        """How errors name it."""
        return f"{self.operation if self.is_last is None else 'bucket'} {self.bucket}"

    def lines(self) -> list[str]:
        """What ranks compare, in words for who reads of a difference."""
        names = self.names or [""] * len(self.tensors)
        pairs = zip(self.tensors, names, strict=True)
        lines = [tensor.line(k, name) for k, (tensor, name) in enumerate(pairs)]
        count = f"of {len(self.tensors)} tensors in {self.dtype}" + ", in shares" * self.is_split
        if self.is_last is None:
            series = f", series {self.bucket}" if self.sends_deltas else ""
            return [f"{self.operation} {count}{series}", *lines]
        last = "the last one of a step" if self.is_last else "not the last one"
        return [*lines, f"bucket {self.bucket} {count}, {last}"]


def slices(layout: Layout, buffer: torch.Tensor) -> dict[str, torch.Tensor]:
    """The flat view of each named tensor in a bucket."""
    parts = buffer.split([math.prod(shape) for shape in layout.shapes])
    return dict(zip(layout.names, parts, strict=True))


def dtype_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def is_exchanged(tensor: torch.Tensor) -> bool:
    """Tell whether exchanges take a tensor; other ones are left to plain collectives."""
    return tensor.layout == torch.strided and tensor.dtype in EXCHANGED


def memory_order(strides: Sequence[int]) -> tuple[int, ...]:
    """Return the dimensions of a tensor from the slowest in its memory to the fastest."""
    return tuple(sorted(range(len(strides)), key=lambda d: (-strides[d], d)))


def memory_shape(shape: Sequence[int], strides: Sequence[int]) -> Shape:
    """Return the sizes of a tensor from the slowest dimension to the fastest.

    A bucket holds a dense tensor in the order of its parameter's strides, though the view that
    DDP gives of it has other ones: a channels-last weight of (out, in, 3, 3) is (out, 3, 3, in).
    A tensor with holes is laid out anew, in row-major order.

    >>> memory_shape((64, 16, 3, 3), (144, 1, 48, 16))
    (64, 3, 3, 16)
    >>> memory_shape((4, 5), (5, 1))
    (4, 5)
    """
    order = memory_order(strides)
    expected = 1
    for dim in reversed(order):
        if shape[dim] != 1 and strides[dim] != expected:
            return tuple(shape)
        expected *= shape[dim]
    return tuple(shape[dim] for dim in order)


def bucket_tensors(
    parameters: Sequence[torch.Tensor], elements: int, group_of: Callable[[torch.Tensor], int]
) -> tuple[BucketTensor, ...]:
    """Return the tensors of a bucket's parameters, or one flat run when they do not add up."""
    shapes = [memory_shape(tuple(p.shape), p.stride()) for p in parameters]
    return fill_bucket(shapes, [group_of(p) for p in parameters], elements)


def fill_bucket(
    shapes: Sequence[Shape], groups: Sequence[int], elements: int
) -> tuple[BucketTensor, ...]:
    """Return tensors of these shapes, or one flat run when they do not add up."""
    if sum(math.prod(shape) for shape in shapes) != elements:
        return (BucketTensor((elements,)),)
    return tuple(BucketTensor(*pair) for pair in zip(shapes, groups, strict=True))
