"""How parameters are partitioned among ranks, and packed into buckets for an exchange.

Each rank owns a contiguous run of every parameter's memory. All runs but the last ones have the
same length, since exchanges take even shards. A run consists of whole rows where that needs little
padding, because the codec models rows and columns.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch.nn import functional

from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._layout import (
    ALL_GATHER,
    EXCHANGED,
    REDUCE_SCATTER,
    BucketTensor,
    Layout,
    Shape,
    dtype_name,
    memory_order,
    memory_shape,
)
from gradwire.torch._session.session import Session
from gradwire.torch._session.transfer import Source

NARROW = {torch.bfloat16, torch.float16}  #: whose owner steps a float32 master
_BUCKET_BYTES = 2**24  # of parameters or gradients; a few buckets are in flight at a time
_MOST_EMPTY = 1 / 8  # of the slots, by the elements of the parameter


class Cut:
    """The runs of one parameter, rank 0's first; the last ones may be shorter, or empty."""

    def __init__(self, parameter: Any, world: int) -> None:
        self.order = memory_order(parameter.stride())
        self.whole = memory_shape(tuple(parameter.shape), parameter.stride())
        self.elements: int = parameter.numel()
        self.slot = slot_shape(self.whole, world)  #: of what each rank has in an exchange
        self.length = math.prod(self.slot)

    def flat(self, tensor: Any) -> Any:
        """The elements of a tensor in the order of the parameter's memory; both have one shape.

        A view where the tensor lies as the parameter does, else a copy.
        """
        return tensor.detach().permute(self.order).reshape(-1)

    def run(self, tensor: Any, rank: int) -> Any:
        """The run of one rank of what ``flat`` gives."""
        return self.flat(tensor)[rank * self.length : (rank + 1) * self.length]

    def fill(self, slots: Any, tensor: Any) -> None:
        """Copy a tensor into its slots, (world, length); what is left of them becomes zero."""
        flat = self.flat(tensor)
        if len(flat) < slots.numel():
            flat = functional.pad(flat, (0, slots.numel() - len(flat)))
        slots.copy_(flat.view(slots.shape))

    def take(self, slots: Any, tensor: Any) -> None:
        """Overwrite a tensor by what is in its slots."""
        target = tensor.detach().permute(self.order)
        target.copy_(slots.reshape(-1)[: self.elements].view(target.shape))


def slot_shape(shape: Shape, world: int) -> Shape:
    """Return the shape of the slot that each rank has for a tensor.

    The first two dimensions are made one as long as whole rows would leave too much empty.

    >>> slot_shape((960, 320), 4)
    (240, 320)
    >>> slot_shape((3, 64, 64), 2)
    (96, 64)
    >>> slot_shape((), 2)
    (1,)
    """
    rows, *rest = shape or (1,)
    slot = -(-rows // world)
    if rest and (slot * world - rows) > _MOST_EMPTY * rows:
        return slot_shape((rows * rest[0], *rest[1:]), world)
    return (slot, *rest)


def unflat(flat: Any, order: Sequence[int], shape: Sequence[int]) -> Any:
    """Undo ``Cut.flat``, whose ``order`` and ``whole`` are given; what is too long is left off."""
    inverse = sorted(range(len(order)), key=lambda k: order[k])
    return flat[: math.prod(shape)].view(tuple(shape)).permute(inverse)


class Owned:
    """A parameter of the model, and the run of it that this rank owns.

    ``run`` is what the optimizer steps: memory of the parameter itself, or for 16-bit ones a
    float32 master, of which the parameter has the rounded values.
    """

    name = ""  #: under which a lossy method keeps its state

    def __init__(self, parameter: Any, rank: int, world: int) -> None:
        self.parameter = parameter
        self.cut = Cut(parameter, world)
        self.has_master = parameter.dtype in NARROW
        self.rank = rank
        self._dtype = parameter.dtype
        self.run = self._here().float() if self.has_master else self._here()

    @property
    def gradient_dtype(self) -> Any:
        """In which gradients travel: the parameter's, unless PyTorch was told another one."""
        return getattr(self.parameter, "grad_dtype", None) or self._dtype

    def follow(self) -> None:
        """Take over what has been done to the parameter since the last step, as by loading it.

        Raises ArgumentError when it has another shape or dtype.
        """
        if (self.parameter.dtype, self.parameter.numel()) != (self._dtype, self.cut.elements):
            raise ArgumentError(
                f"a parameter was {self.cut.elements} elements in {self._dtype} and is "
                f"{self.parameter.numel()} in {self.parameter.dtype}: make a new optimizer for it"
            )
        here = self._here()
        if self.has_master:  # where it still is what the master was rounded to, that stays
            self.run.data = self.run.to(here.device)
            is_ours = self.run.to(self._dtype) == here
            self.run.copy_(torch.where(is_ours, self.run, here.float()))
        else:
            self.run.data = here

    def reset(self, master: Any = None) -> None:
        """Set the master to saved values, or to the parameter's."""
        if self.has_master:
            self.run.copy_(self._here() if master is None else master)

    def _here(self) -> Any:
        return self.cut.run(self.parameter, self.rank)


class Bucket:
    """Parameters of one dtype that are exchanged together: a slot of each for every rank.

    number: of the bucket, among those of the session.
    """

    def __init__(self, number: int, owned: Sequence[Owned], session: Session) -> None:
        self.number = number
        self.owned = owned
        self._session = session
        self._rank = owned[0].rank
        self._lengths = [one.cut.length for one in owned]
        self._tensors = tuple(BucketTensor(one.cut.slot) for one in owned)

    def parameters(self) -> list[Any]:
        return [one.parameter for one in self.owned]

    def gradients(self) -> list[Any]:
        with _compat.without_torch_functions():  # Packing them is none of the loop's calls.
            return [None if p.grad is None else p.grad.detach() for p in self.parameters()]

    def is_dense(self) -> bool:
        return all(g is None or g.layout == torch.strided for g in self.gradients())

    def pack(self, gradients: Sequence[Any]) -> Any:
        """Return gradients as they are exchanged; None counts as zeros."""
        grid = self._grid(self.owned[0].gradient_dtype)
        for (one, slots), gradient in zip(self._slots(grid), gradients, strict=True):
            if gradient is None:
                slots.zero_()
            else:
                one.cut.fill(slots, gradient.to_dense())
        return grid.view(-1)

    def reduce(self, packed: Source, is_named: bool = False) -> Callable[[], Any]:
        """Begin a reduce-scatter; what is returned waits for the mean of this rank's slots."""
        dtype, device = self.owned[0].gradient_dtype, "cpu" if callable(packed) else packed.device
        mean = torch.empty(sum(self._lengths), dtype=dtype, device=device)
        layout = Layout(self.number, dtype_name(dtype), self._tensors, operation=REDUCE_SCATTER)
        layout = layout._replace(names=tuple(one.name for one in self.owned if is_named))
        transfer = self._session.start(layout, packed, mean, average=True)

        def finish() -> Any:
            self._session.wait(transfer)
            return mean

        return finish

    def take_mean(self, mean: Any, used: set[int]) -> None:
        """Give runs their gradients. used: ids of parameters with a gradient on some rank."""
        for one, part in zip(self.owned, mean.split(self._lengths), strict=True):
            if id(one.parameter) in used:
                one.run.grad = part[: len(one.run)].to(one.run)

    def gather(self) -> Callable[[], None]:
        """Begin to send this rank's runs; what is returned overwrites the parameters by all runs.

        What travels is how they differ from what was gathered last, unless the spec is "none".
        """
        grid = self._grid(self.owned[0].parameter.dtype)
        for one, slot in zip(self.owned, grid[self._rank].split(self._lengths), strict=True):
            slot[: len(one.run)].copy_(one.run)
            slot[len(one.run) :].zero_()
        layout = Layout(self.number, dtype_name(grid.dtype), self._tensors, operation=ALL_GATHER)
        transfer = self._session.start(layout._replace(sends_deltas=True), grid.view(-1))

        def finish() -> None:
            self._session.wait(transfer)
            for one, slots in self._slots(grid):
                one.cut.take(slots, one.parameter)

        return finish

    def is_in(self, used: set[int]) -> bool:
        return any(id(one.parameter) in used for one in self.owned)

    def _grid(self, dtype: Any) -> Any:
        """Memory of an exchange: a row for each rank."""
        device = self.owned[0].parameter.device
        return torch.empty(self._session.world, sum(self._lengths), dtype=dtype, device=device)

    def _slots(self, grid: Any) -> Iterator[tuple[Owned, Any]]:
        return zip(self.owned, grid.split(self._lengths, dim=1), strict=True)


def bucket_members(owned: Sequence[Owned]) -> list[list[Owned]]:
    """Put parameters into buckets, in their order; frozen ones apart, which need not travel."""
    filling: dict[Any, list[Owned]] = {}
    full: list[list[Owned]] = []
    for one in owned:
        kind = (one.parameter.dtype, one.gradient_dtype, one.parameter.requires_grad)
        bucket = filling.setdefault(kind, [])
        size = sum(other.cut.elements for other in [*bucket, one]) * one.gradient_dtype.itemsize
        if bucket and size > _BUCKET_BYTES:
            full.append(bucket)
            bucket = filling[kind] = []
        bucket.append(one)
    return [*full, *filling.values()]


def check_parameter(k: int, parameter: Any) -> None:
    """Raise ArgumentError for a parameter that cannot be cut or exchanged."""
    if hasattr(parameter, "device_mesh"):
        raise ArgumentError(
            f"parameter {k} is a DTensor; with fully_shard use a plain optimizer and attach()"
        )
    if parameter.is_meta or torch.nn.parameter.is_lazy(parameter):
        raise ArgumentError(f"parameter {k} has no values yet; materialise the model first")
    if parameter.dtype not in EXCHANGED or parameter.layout != torch.strided:
        raise ArgumentError(
            f"parameter {k} is {parameter.layout} in {parameter.dtype}: only dense floats are "
            "exchanged"
        )
    if not parameter.detach().permute(Cut(parameter, 1).order).is_contiguous():
        raise ArgumentError(f"parameter {k} has holes in its memory; make it contiguous first")
