"""All ranks' gradients on the host, in the buckets that DDP would give them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch

from gradwire.errors import ArgumentError
from gradwire.torch import _compat
from gradwire.torch._layout import EXCHANGED, Layout, bucket_tensors, dtype_name
from gradwire.torch._lossy.mapped import zero_bytes


class Bucket(NamedTuple):
    layout: Layout
    rows: torch.Tensor  #: one for each rank, or one that the ranks use in turn


def is_below(tensor: torch.Tensor, limit: float) -> bool:
    """Tell whether all magnitudes are; NaN is not."""
    return not tensor.numel() or all(abs(float(end)) < limit for end in tensor.detach().aminmax())


class Gradients:
    """Sums and some methods depend on the buckets, which DDP rebuilds after the first step."""

    def __init__(self, parameters: dict[str, torch.Tensor], ranks: int) -> None:
        self.ranks, self._parameters = ranks, parameters
        self.nbytes = sum(p.nbytes for p in self._parameters.values())  #: of one rank
        for name, parameter in self._parameters.items():
            if parameter.dtype not in EXCHANGED:
                raise ArgumentError(f"compare takes real gradients; {name} is {parameter.dtype}")
        self.unused: set[str] = set()  #: No rank has had a gradient for these in this step.
        self.buckets: list[Bucket] = []
        self._views: list[dict[str, torch.Tensor]] = []
        self.arrange(is_split=False)

    def arrange(
        self, *, is_split: bool, order: Sequence[int] = (), is_shared: bool = False
    ) -> None:
        """Unless there is an order or one row, the values are kept; see ``_compat.ddp_buckets``.

        is_shared: all ranks have the same row.
        """
        names, parameters = list(self._parameters), list(self._parameters.values())
        old = [] if order or is_shared else self._views
        self.buckets, self._views = [], [{} for _ in range(1 if is_shared else self.ranks)]
        for index, members in enumerate(_compat.ddp_buckets(parameters, is_split, order)):
            own = {names[k]: parameters[k] for k in members}
            sizes, dtype = [p.numel() for p in own.values()], parameters[members[0]].dtype
            tensors = bucket_tensors(list(own.values()), sum(sizes), lambda _: 0)
            rows = _mapped(len(self._views), sum(sizes), dtype)
            self.buckets.append(
                Bucket(Layout(index, dtype_name(dtype), tensors, None, (*own,)), rows)
            )
            strides = [torch.empty_like(p, device="meta").stride() for p in own.values()]
            for views, row in zip(self._views, rows, strict=True):
                for name, part, stride in zip(own, row.split(sizes), strides, strict=True):
                    views[name] = part.as_strided(own[name].shape, stride)
        for before, views in zip(old, self._views, strict=False):
            torch._foreach_copy_([views[name] for name in before], list(before.values()))

    def take(self, rank: int, parameters: dict[str, torch.Tensor]) -> set[str]:
        """Move ``.grad`` into a rank's rows, and return the names of those that have none."""
        views, idle = self._views[rank % len(self._views)], set()
        for name, parameter in parameters.items():
            if (gradient := parameter.grad) is None:
                views[name].zero_()
                idle.add(name)
            elif gradient.is_sparse:
                raise ArgumentError(f"compare takes dense gradients; give {name} sparse=False")
            else:
                views[name].copy_(gradient.detach())
                parameter.grad = None
        return idle

    def copy_from(self, other: Gradients) -> None:
        """Copy the first row."""
        for name, view in self._views[0].items():
            view.copy_(other._views[0][name])

    def give(self, rank: int, parameters: dict[str, torch.Tensor]) -> None:
        for name, parameter in parameters.items():
            if name not in self.unused:
                parameter.grad = self._views[rank][name].to(parameter.device)

    def are_below(self, limit: float) -> bool:
        return all(is_below(rows, limit) for _, rows in self.buckets)

    def correlation(self) -> float:
        """Return the cosine between two ranks' gradients, as the mean over all pairs."""
        wide = (rows.float() for _, rows in self.buckets)
        products = torch.stack([rows @ rows.T for rows in wide]).sum(0)
        norms = products.diagonal().sqrt().clamp(min=1e-18)
        cosines = (products / norms / norms[:, None]).fill_diagonal_(0)
        return float(cosines.sum()) / (self.ranks * (self.ranks - 1))


def _mapped(rows: int, columns: int, dtype: torch.dtype) -> torch.Tensor:
    """It takes memory only once it is written to, and no allocator keeps that afterwards."""
    memory = torch.from_numpy(zero_bytes(max(rows * columns, 1) * dtype.itemsize))
    return memory.view(dtype)[: rows * columns].view(rows, columns)
