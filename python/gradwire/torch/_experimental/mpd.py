"""Permuted block-diagonal linear layers: a reconstruction of MPDCompress (Supic et al. 2018)."""

from __future__ import annotations

import copy
import zlib
from collections import Counter
from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch import nn
from torch.nn.utils import parametrize

from gradwire import _core
from gradwire.errors import ArgumentError


class BlockMask(nn.Module):  # type: ignore[misc]
    """A parametrization that makes a matrix block-diagonal up to row and column permutations.

    Only the blocks are stored, so masked entries have no gradient, optimizer state or traffic.
    They are stacked in one matrix, or in two if ``blocks`` does not divide the columns.
    """

    def __init__(self, rows: int, columns: int, blocks: int, seed: int = 0) -> None:
        super().__init__()
        if not isinstance(blocks, int) or not 1 <= blocks <= min(rows, columns):
            raise ArgumentError(
                f"blocks must be 1 to {min(rows, columns)} for a {rows} x {columns} matrix, "
                f"got {blocks!r}"
            )
        wide = columns % blocks
        self._stacks = [slice(wide), slice(wide, None)] if wide else [slice(None)]
        # Buffers, so that checkpoints carry the mask and DDP gives rank 0's to all ranks.
        sizes = []
        for k, (name, size) in enumerate((("rows", rows), ("columns", columns))):
            axis = _core.BlockAxis.random(size, blocks, (2 * seed + k) % 2**64)
            self.register_buffer(name, torch.tensor(axis.order, dtype=torch.int32, device="cpu"))
            sizes.append(axis.sizes)
        self.heights, self.widths = sizes

    def forward(self, *stacks: Any) -> Any:
        """Return the full matrix."""
        blocks = [
            block
            for stack, part in zip(stacks, self._stacks, strict=True)
            for block in stack.split(self.heights[part])
        ]
        return torch.block_diag(*blocks)[self.rows.argsort()].index_select(
            1, self.columns.argsort()
        )

    def right_inverse(self, weight: Any) -> tuple[Any, ...]:
        """Return the stacked blocks of a full matrix."""
        if weight.shape != (shape := (len(self.rows), len(self.columns))):
            raise ArgumentError(f"the mask has shape {shape}, the weight {tuple(weight.shape)}")
        blocks = self.to(weight.device).blocks_of(weight)
        return tuple(torch.cat(blocks[part]) for part in self._stacks)

    def blocks_of(self, weight: Any) -> list[Any]:
        """Return the dense blocks of a full matrix."""
        pairs = zip(self.rows.split(self.heights), self.columns.split(self.widths), strict=True)
        return [weight[rows][:, columns] for rows, columns in pairs]


class BlockLinear(nn.Module):  # type: ignore[misc]
    """A masked linear layer for inference: a gather, a batched matrix product and a gather.

    ``blocks`` has shape (blocks, rows, columns); smaller blocks are padded with zeros.
    """

    def __init__(self, layer: Any) -> None:
        super().__init__()
        if (mask := _mask_of(layer)) is None:
            raise ArgumentError("BlockLinear needs a linear layer whose weight has a BlockMask")
        weight = layer.weight.detach()
        self.out_features, self.in_features = weight.shape
        count = len(mask.heights)
        rows, columns = (_core.BlockAxis(o.tolist(), count) for o in (mask.rows, mask.columns))
        positions = torch.from_numpy(_core.block_positions(rows, columns)).to(weight.device)
        padded = (
            weight.take(positions).masked_fill(positions < 0, 0).view(count, mask.heights[0], -1)
        )
        self.blocks = nn.Parameter(padded, requires_grad=False)
        self.bias = None
        if layer.bias is not None:
            self.bias = nn.Parameter(layer.bias.detach().clone(), requires_grad=False)
        self.register_buffer("inputs", positions.new_tensor(columns.padded).clamp(min=0))
        self.register_buffer("outputs", positions.new_tensor(rows.slots))
        self.train(layer.training)

    def forward(self, x: Any) -> Any:
        """Map (..., in_features) to (..., out_features)."""
        if x.shape[-1] != self.in_features:
            raise ArgumentError(f"expected {self.in_features} input features, got {x.shape[-1]}")
        grouped = x.index_select(-1, self.inputs).unflatten(-1, self.blocks.shape[::2])
        y = torch.einsum("...bc,brc->...br", grouped, self.blocks)
        y = y.flatten(-2).index_select(-1, self.outputs)
        return y if self.bias is None else y + self.bias.to(y.dtype)

    @property
    def weight(self) -> Any:
        """The full matrix, for modules such as MultiheadAttention that read it directly."""
        full = self.blocks.new_zeros(self.out_features, self.in_features)
        return full.index_add(1, self.inputs, torch.block_diag(*self.blocks)[self.outputs])


def mask_blocks(
    model: Any,
    blocks: int = 10,
    *,
    exclude: str | Sequence[str] = (),
    seed: int = 0,
    rescale: bool = True,
) -> list[str]:
    """Keep 1 / blocks of the weights of each ``nn.Linear``; call it before DDP and the optimizer.

    exclude: glob patterns of module names to leave dense. Layers with a tied or parametrized
    weight, or with no more rows or columns than ``blocks``, stay dense too.
    seed: together with a layer's name, it determines the mask.
    rescale: multiply the weights by sqrt(blocks), which preserves the initial output variance.

    Returns the names of the masked layers. Raises ArgumentError, changing nothing, if there are
    none or if a pattern matches no layer.
    """
    if not isinstance(blocks, int) or blocks < 1:
        raise ArgumentError(f"blocks must be a positive integer, got {blocks!r}")
    if isinstance(model, nn.parallel.DistributedDataParallel):
        raise ArgumentError("call mask_blocks before wrapping the model in DistributedDataParallel")
    layers = {name: module for name, module in model.named_modules() if _is_linear(module)}
    excluded: set[str] = set()
    for pattern in [exclude] if isinstance(exclude, str) else exclude:
        if not (matches := {name for name in layers if fnmatchcase(name, pattern)}):
            raise ArgumentError(f"exclude: {pattern!r} matches none of the layers {list(layers)}")
        excluded |= matches
    owners = Counter(id(p) for module in model.modules() for p in module.parameters(recurse=False))
    names = [
        name
        for name, layer in layers.items()
        if name not in excluded
        and owners[id(layer.weight)] == 1
        and min(layer.in_features, layer.out_features) > blocks
    ]
    if not names:
        raise ArgumentError(
            f"no layer to mask: it takes an nn.Linear larger than {blocks} x {blocks} whose weight "
            "is neither tied nor parametrized"
        )
    for name in names:
        layer, layer_seed = layers[name], zlib.crc32(f"{seed} {name}".encode())
        if rescale:
            layer.weight.detach().mul_(blocks**0.5)
        mask = BlockMask(layer.out_features, layer.in_features, blocks, layer_seed)
        parametrize.register_parametrization(layer, "weight", mask)
    return names


def export_blocks(model: Any) -> Any:
    """Return a copy of the model in which each masked linear layer is a ``BlockLinear``.

    Outputs are equal up to summation order. Raises ArgumentError if no layer is masked.
    """
    if isinstance(model, nn.parallel.DistributedDataParallel):
        model = model.module
    exported = {id(m): BlockLinear(m) for m in model.modules() if _mask_of(m) is not None}
    if not exported:
        raise ArgumentError(
            "the model has no masked linear layer; call mask_blocks before training"
        )
    return copy.deepcopy(model, memo=exported)


def _is_linear(module: Any) -> bool:
    return type(module).forward is nn.Linear.forward


def _mask_of(layer: Any) -> BlockMask | None:
    if not (_is_linear(layer) and parametrize.is_parametrized(layer, "weight")):
        return None
    last = layer.parametrizations.weight[-1]
    return last if isinstance(last, BlockMask) else None
