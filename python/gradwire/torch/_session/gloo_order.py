"""Checks at start-up that the installed Gloo sums in the order that exchanges reproduce."""

from __future__ import annotations

import torch
import torch.distributed as dist

from gradwire.torch._comm.peers import Peers
from gradwire.torch.reference import gloo_chunk_elements

_PROBE_ELEMENTS = 2**19 + 4097


def adds_like_gloo(peers: Peers) -> bool:
    """Tell whether this Gloo's all-reduce adds in the order that ``order="gloo"`` stands for.

    Each rank knows what all ranks put in and checks a share; all give the same answer.
    """
    verdicts = [  # all of them, whatever the first says: other ranks may see it otherwise
        _adds_like_gloo(peers, dtype, n)
        for dtype, n in [
            (torch.float32, _PROBE_ELEMENTS),
            (torch.bfloat16, 10_007),
            (torch.float16, 10_007),
        ]
    ]
    return peers.all_true(all(verdicts))


def _adds_like_gloo(peers: Peers, dtype: torch.dtype, n: int) -> bool:
    own = probe_values(peers.rank, range(n), dtype).mul_(1.0 / peers.world)
    peers.all_reduce(own)
    share = range(n * peers.rank // peers.world, n * (peers.rank + 1) // peers.world)
    expected = _ring_sum(share, n, dtype, peers.world, 1.0 / peers.world)
    return bool(torch.equal(own[share.start : share.stop], expected))


def reduces_like_gloo(peers: Peers) -> bool:
    """Tell whether this Gloo also reduce-scatters as ``order="gloo"`` says."""
    verdicts = [
        _scatters_as_known(peers, dtype, n)
        for dtype, n in [
            (torch.float32, _PROBE_ELEMENTS // peers.world),
            (torch.bfloat16, 10_007 // peers.world + 1),
        ]
    ]
    return peers.all_true(all(verdicts)) and adds_like_gloo(peers)


def _scatters_as_known(peers: Peers, dtype: torch.dtype, n: int) -> bool:
    own = probe_values(peers.rank, range(n * peers.world), dtype)
    found = torch.empty(n, dtype=dtype, device="cpu")
    peers.reduce_scatter(found, own, dist.ReduceOp.AVG)
    shard = range(n * peers.rank, n * (peers.rank + 1))
    return bool(
        torch.equal(found, _ring_sum(shard, len(own), dtype, peers.world, 1.0).div_(peers.world))
    )


def probe_values(rank: int, span: range, dtype: torch.dtype) -> torch.Tensor:
    """Floats of many exponents, the same on every machine, so that each order gives other bits."""
    period = 10_007
    places = torch.arange(span.start, span.start + min(len(span), period), device="cpu") % period
    mixed = (places + 1) * 2654435761 + (rank + 1) * 40503 * 65537
    mixed ^= mixed >> 13
    mantissa = (mixed % 16_777_213 - 8_388_606).float()
    scales = mantissa.new_tensor([2.0 ** -(24 + k) for k in range(7)])
    values = (mantissa * scales[(mixed >> 5) % 7]).to(dtype)
    return values.repeat(len(span) // period + 1)[: len(span)]


def _ring_sum(span: range, n: int, dtype: torch.dtype, world: int, factor: float) -> torch.Tensor:
    """A part of the sum of all ranks' n probe values, made from one rank's at a time."""
    total = torch.zeros(len(span), dtype=dtype, device="cpu")
    chunk = gloo_chunk_elements(n, total.element_size(), world)
    for c in range(span.start // chunk, -(-span.stop // chunk)):
        part = range(max(span.start, c * chunk), min(span.stop, (c + 1) * chunk))
        view = total[part.start - span.start : part.stop - span.start]
        for k in range(1, world + 1):
            view += probe_values((c - k) % world, part, dtype).mul_(factor)
    return total
