"""The tensors that are written to, wherever they are, and the memory that they share."""

from __future__ import annotations

import bisect
import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradwire._tensors.arrays import (
    Bytes,
    Location,
    check_dense,
    is_torch_tensor,
    location,
    raw_tensor,
    torch_integer,
)
from gradwire.dtypes import numpy_dtype, parse_dtype
from gradwire.errors import ArgumentError


class Target:
    """A caller's array or tensor that is to hold (dtype, shape), with any strides and device."""

    def __init__(self, tensor: Any, dtype: str, shape: tuple[int, ...], role: str = "out") -> None:
        self.tensor, self.dtype, self.shape = tensor, dtype, shape
        if is_torch_tensor(tensor):
            check_dense(tensor)
            self._is_flat = tensor.is_contiguous() and not (tensor.is_neg() or tensor.is_conj())
            is_host = tensor.is_cpu
        elif isinstance(tensor, np.ndarray):
            if not tensor.flags.writeable:
                raise ArgumentError(f"{role} must be writable, got a read-only array")
            self.tensor = np.asarray(tensor)
            self._is_flat, is_host = tensor.flags.c_contiguous, True
        else:
            kind = type(tensor).__name__
            raise ArgumentError(f"{role} must be a numpy array or a torch tensor, got {kind}")
        wanted = numpy_dtype(dtype)
        if parse_dtype(tensor.dtype) != dtype:
            raise ArgumentError(f"{role} has dtype {tensor.dtype}, the frame holds {wanted}")
        if tuple(tensor.shape) != shape:
            raise ArgumentError(f"{role} has shape {tuple(tensor.shape)}, the frame holds {shape}")
        self._width = wanted.itemsize
        self._memory = raw_tensor(self.tensor).data if self._is_flat and is_host else None

    def read(self) -> Bytes:
        """The bytes on the host; the tensor's own memory if that is there."""
        return raw_tensor(self.tensor).data if self._memory is None else self._memory

    def fill(self, decode: Callable[[Bytes], object], *, reads: bool = False) -> None:
        """Let ``decode`` write the bytes, staged if necessary. reads: it needs the old ones."""
        if self._memory is not None:
            decode(self._memory)
            return
        data = self.read() if reads else np.empty(math.prod(self.shape) * self._width, np.uint8)
        decode(data)
        shared_values({"out": self}, lambda _: data)
        self.write(None, self.elements(data))

    def elements(self, data: Bytes) -> NDArray[Any]:
        """Bytes as elements, whose type does not matter."""
        elements: NDArray[Any] = data.view(f"u{self._width}")
        return elements

    def take(self, positions: NDArray[Any]) -> NDArray[Any]:
        """Copy the elements at some positions."""
        if self._memory is not None or not self._is_flat:
            found: NDArray[Any] = np.take(self.elements(self.read()), positions)
            return found
        taken: Bytes = self._place().view(-1)[self._at(positions)].cpu().numpy()
        return self.elements(taken)

    def write(self, positions: NDArray[Any] | None, values: NDArray[Any]) -> None:
        """Replace the elements at some positions, or all."""
        if self._memory is not None:
            self.elements(self._memory)[... if positions is None else positions] = values
            return
        if positions is not None and not self._is_flat:
            whole = self.elements(self.read()).copy()
            whole[positions] = values
            positions, values = None, whole
        if isinstance(self.tensor, np.ndarray):
            self.tensor.view(values.dtype)[...] = values.reshape(self.shape)
        elif values.size:
            self._write_torch(positions, values)

    def _write_torch(self, positions: NDArray[Any] | None, values: NDArray[Any]) -> None:
        import torch

        with torch.inference_mode(self.tensor.is_inference()):
            if positions is not None:
                self._place().view(-1)[self._at(positions)] = self._torch(values)
                return
            is_lazy = self.tensor.is_neg() or self.tensor.is_conj()
            place = self.tensor.detach() if is_lazy else self._place()
            # torch does not write along an expanded dimension.
            part = tuple(slice(None if stride else 1) for stride in place.stride())
            place[part].copy_(self._torch(values).view(place.dtype).view(self.shape)[part])

    def _place(self) -> Any:
        """The tensor as integers: no arithmetic of floats ever touches its bits."""
        return self.tensor.detach().view(torch_integer(self.tensor.dtype))

    def _torch(self, values: NDArray[Any]) -> Any:
        import torch

        signed = values.view(f"i{self._width}")
        return torch.from_numpy(signed).to(self.tensor.device)

    def _at(self, positions: NDArray[Any]) -> Any:
        import torch

        return torch.from_numpy(positions.astype(np.int64)).to(self.tensor.device)


def shared_values(
    targets: Mapping[str, Target], new: Callable[[str], Bytes]
) -> dict[str, Bytes | None]:
    """Compute the new bytes of the targets that share memory, and check that they agree.

    Of tied tensors, all but one map to None. Writes nothing. Raises ArgumentError if two values
    compete for the same element.
    """
    values: dict[str, Bytes | None] = {}
    for group in _overlapping(targets):
        views: dict[Location, Bytes] = {}
        agree = True
        for name, place in group.items():
            data = new(name)
            values[name] = None if place in views else data
            if place in views:
                agree &= np.array_equal(views[place], data)
            views.setdefault(place, data)
        if not agree or not _fit_together(views):
            raise ArgumentError(
                f"elements of {', '.join(map(repr, group))} share memory, but the update gives "
                "them different values; untie them with clone() or copy()"
            )
    return values


def not_covered(tensors: Mapping[str, Any], targets: Iterable[Target]) -> list[str]:
    """The names of the tensors with elements that writing to the targets does not reach."""
    # Each range is (device, start), (device, end), of a target without gaps.
    ranges, same = [], set()
    for target in targets:
        if place := location(target.tensor):
            same.add(place)
            start, end = _extent(place)
            if end - start == math.prod(place.shape) * _width(place):
                ranges.append(((place.device, start), (place.device, end)))
    ranges.sort()
    reached = list(itertools.accumulate((end for _, end in ranges), max))

    def is_covered(tensor: Any) -> bool:
        try:
            place = location(tensor)
        except ArgumentError:  # sharded, sparse or without values
            return False
        if place is None:
            return 0 in tensor.shape
        start, end = ((place.device, at) for at in _extent(place))
        before = bisect.bisect_right(ranges, start, key=lambda pair: pair[0])
        return place in same or (before > 0 and reached[before - 1] >= end)

    return [name for name, tensor in tensors.items() if not is_covered(tensor)]


def _width(place: Location) -> int:
    return numpy_dtype(place.dtype or "u8").itemsize


def _extent(place: Location) -> tuple[int, int]:
    reach = [(size - 1) * stride for size, stride in zip(place.shape, place.strides, strict=True)]
    start = place.address + sum(min(0, distance) for distance in reach)
    return start, start + sum(map(abs, reach)) + _width(place)


def _may_overlap_itself(place: Location) -> bool:
    covered = _width(place)
    for stride, size in sorted(zip(map(abs, place.strides), place.shape, strict=True)):
        if size > 1 and stride < covered:
            return True
        covered += (size - 1) * stride
    return False


def _overlapping(targets: Mapping[str, Target]) -> Iterator[dict[str, Location]]:
    """Group the targets whose address ranges intersect, or that may overlap themselves."""
    places = {name: at for name, target in targets.items() if (at := location(target.tensor))}
    groups: list[dict[str, Location]] = []
    reached = ("", 0)
    for device, (start, end), name in sorted((p.device, _extent(p), n) for n, p in places.items()):
        if (device, start) >= reached:
            groups.append({})
        groups[-1][name] = places[name]
        reached = max(reached, (device, end))
    return (group for group in groups if len(group) > 1 or _may_overlap_itself(*group.values()))


def _fit_together(views: Mapping[Location, Bytes]) -> bool:
    """Write all views to scratch memory, and see whether each reads back unchanged."""
    if len(views) == 1 and not _may_overlap_itself(*views):
        return True
    starts, ends = zip(*map(_extent, views), strict=True)
    scratch = np.empty(max(ends) - min(starts), np.uint8)
    pairs = []
    for place, data in views.items():
        values = data.view(f"u{_width(place)}").reshape(place.shape)
        offset = place.address - min(starts)
        view: NDArray[Any] = np.ndarray(
            place.shape, values.dtype, scratch.data, offset, place.strides
        )
        view[...] = values
        pairs.append((view, values))
    return all(np.array_equal(view, values) for view, values in pairs)
