"""The gradient path of SDP4Bit (Jia et al. 2024), and an all-reduce that is built on it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch

from gradwire.errors import ArgumentError
from gradwire.torch._blockwise.quantizer import GROUP, Quantizer, digest
from gradwire.torch._blockwise.route import Hop, Route
from gradwire.torch._comm.nodes import Nodes

_INSIDE_BITS = 8
#: Takes the output, the rows, and how many of them come from and go to each rank.
AllToAll = Callable[[torch.Tensor, torch.Tensor, list[int], list[int]], object]


class Sent(NamedTuple):
    """What one rank has sent to others."""

    total_bytes: int = 0
    between_nodes_bytes: int = 0


class Blockwise:
    """Unbiased reductions with 8 bits inside a node and ``bits`` between nodes, without state.

    All ranks of the group make the same calls. They run on the current stream and never wait for
    the device. If a rank has a non-finite value, the whole result is NaN on every rank.
    """

    def __init__(self, bits: int, rank: int, nodes: Nodes, all_to_all: AllToAll) -> None:
        if bits not in (4, 8):
            raise ArgumentError(f"blockwise: bits must be 4 or 8, got {bits!r}")
        self._bits, self._all_to_all, self._nodes = bits, all_to_all, nodes
        self._rank, self._world = rank, len(nodes.numbers)
        self._by_device: dict[torch.device, tuple[Quantizer, Route]] = {}
        self._sent = Sent()

    def reduce_scatter(
        self,
        output: torch.Tensor,
        source: torch.Tensor,
        *,
        seed: tuple[int, ...],
        average: bool,
        sizes: Sequence[int] | None = None,
        names: Sequence[str] = (),
    ) -> Sent:
        """Write this rank's shard of the sum or mean. The source holds one shard per rank.

        seed: the same on all ranks, and different in each call.
        sizes: of the tensors in a shard. No group spans two, so none gets the other's noise.
        names: as for ``all_reduce``.
        """
        output, source, sizes = output.detach(), source.detach(), _checked(output, sizes)
        if source.numel() != self._world * output.numel():
            raise ArgumentError(
                f"blockwise: {source.numel()} values given for {self._world} shards of "
                f"{output.numel()}"
            )
        self._sent = Sent()
        if self._world == 1 or not output.numel():
            output.copy_(source.reshape(output.shape))
            return self._sent
        values = _in_groups(source.reshape(self._world, -1), sizes)
        groups = [-(-size // GROUP) for size in sizes]
        spans = zip(map(digest, names), groups, strict=True) if names else [(0, sum(groups))]
        counters = [
            torch.arange(self._world * count, device=source.device).view(self._world, count) + first
            for first, count in spans
        ]
        sums = self._sum(values, torch.cat(counters, 1), seed)
        sums = sums.div_(self._world) if average else sums
        _write(self._tools(source)[0].restore(sums), sizes, output)
        return self._sent

    def all_reduce(
        self,
        tensor: torch.Tensor,
        *,
        seed: tuple[int, ...],
        average: bool,
        sizes: Sequence[int] | None = None,
        names: Sequence[str] = (),
    ) -> Sent:
        """Overwrite a tensor by the sum or mean, with the same bits on all ranks.

        names: of the tensors in ``sizes``. A tensor's result then depends on its name instead of
        its place, so that DDP may rebuild its buckets; the buckets of a step share their seed.
        """
        tensor, sizes = tensor.detach(), _checked(tensor, sizes)
        self._sent = Sent()
        if self._world == 1 or not tensor.numel():
            return self._sent
        quantizer, route = self._tools(tensor)
        groups = [-(-size // GROUP) for size in sizes]
        spare = -sum(groups) % self._world
        values = _in_groups(tensor.view(1, -1), sizes, spare).view(self._world, -1, GROUP)
        spans = zip(map(digest, [*names, ""]), [*groups, spare], strict=True)
        offsets = [
            torch.arange(count, device=tensor.device) + first
            for first, count in (spans if names else [(0, sum(groups) + spare)])
        ]
        counters = torch.cat(offsets).view(self._world, -1)
        sums = self._sum(values, counters, seed)
        bits = self._bits if self._nodes.count > 1 else _INSIDE_BITS
        records = quantizer.encode(sums[None], bits, counters[self._rank][None], (*seed, 3))
        if self._nodes.count > 1:
            records = self._move(records.repeat(self._nodes.count, 1, 1), route.between.reversed())
        if self._nodes.count < self._world:
            records = records.repeat(len(self._nodes.local), 1, 1)
            records = route.by_owner.of(self._move(records, route.inside.reversed()))
        _write(quantizer.decode(records, 1 / self._world if average else 1), sizes, tensor)
        return self._sent

    def _sum(
        self, values: torch.Tensor, counters: torch.Tensor, seed: tuple[int, ...]
    ) -> torch.Tensor:
        """From (ranks, groups, GROUP) to the transformed sums of this rank's shard."""
        nodes, (quantizer, route) = self._nodes, self._tools(values)
        values = quantizer.transform(values)
        if nodes.count < self._world:
            records = quantizer.encode(values, _INSIDE_BITS, counters, (*seed, 1, self._rank))
            records = self._move(route.by_relay.of(records), route.inside)
            values = quantizer.add(records.unflatten(0, (len(nodes.local), -1)))
        if nodes.count == 1:
            return values[0]
        records = quantizer.encode(
            values, self._bits, route.relayed.of(counters), (*seed, 2, nodes.index)
        )
        return quantizer.add(route.by_node.of(self._move(records, route.between)))

    def _move(self, rows: torch.Tensor, hop: Hop) -> torch.Tensor:
        received = rows.new_empty((sum(hop.receives), *rows.shape[1:]))
        self._all_to_all(received, rows, hop.receives, hop.sends)
        others = len(rows) - hop.sends[self._rank]
        remote = len(rows) - sum(hop.sends[peer] for peer in self._nodes.local)
        size, (total, between) = rows[0].numel(), self._sent
        self._sent = Sent(total + others * size, between + remote * size)
        return received

    def _tools(self, tensor: torch.Tensor) -> tuple[Quantizer, Route]:
        if (device := tensor.device) not in self._by_device:
            self._by_device[device] = Quantizer(device), Route(self._nodes, self._rank, device)
        return self._by_device[device]


def _checked(tensor: torch.Tensor, sizes: Sequence[int] | None) -> list[int]:
    if not tensor.is_floating_point() or not tensor.is_contiguous():
        raise ArgumentError(
            f"blockwise: a contiguous float tensor is needed, got {tensor.dtype} with strides "
            f"{tensor.stride()}"
        )
    if sizes is not None and sum(sizes) != tensor.numel():
        raise ArgumentError(f"blockwise: sizes add up to {sum(sizes)}, not to {tensor.numel()}")
    return [tensor.numel()] if sizes is None else list(sizes)


def _runs(sizes: Sequence[int]) -> list[int]:
    """Join the tensors that no padding separates."""
    runs = [0]
    for size in sizes:
        if runs[-1] % GROUP:
            runs.append(0)
        runs[-1] += size
    return runs


def _in_groups(rows: torch.Tensor, sizes: Sequence[int], spare: int = 0) -> torch.Tensor:
    """Pad each tensor of each row to whole groups, and append spare ones."""
    runs = _runs(sizes)
    gaps = [-run % GROUP for run in runs]
    gaps[-1] += spare * GROUP
    if any(gaps):
        zeros = rows.new_zeros((len(rows), max(gaps)))
        pairs = zip(rows.split(runs, 1), gaps, strict=True)
        rows = torch.cat([part for run, gap in pairs for part in (run, zeros[:, :gap])], 1)
    return rows.reshape(len(rows), -1, GROUP)


def _write(groups: torch.Tensor, sizes: Sequence[int], output: torch.Tensor) -> None:
    runs, values, first = _runs(sizes), groups.view(-1), 0
    for part in output.view(-1).split(runs):
        part.copy_(values[first : first + len(part)])
        first += len(part) + -len(part) % GROUP
