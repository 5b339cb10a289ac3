"""Bytes and coding time per node in one all-reduce of hundreds of logical ranks.

All ranks run the library's exchange in this process, on captured gradients and without a network.
"""

import argparse
from collections import deque
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from gradwire import _core
from gradwire.torch._comm.link import Link
from gradwire.torch._comm.nodes import Nodes
from gradwire.torch._config.spec import parse_spec

from bench.common.tables import markdown_table
from bench.training.replay import load_sample
from bench.training.suites import parse_layout
from testbed import ROOT

#: Label, summation order, and whether the routes know the nodes.
ROUTES = [
    ("no nodes", _core.SumOrder.gloo, False),
    ("default", _core.SumOrder.gloo, True),
    ('`order="rank"`', _core.SumOrder.rank, True),
    ('`local_group="auto"`', _core.SumOrder.node, True),
]
PIECE_ELEMENTS = 2**17


def run(exchanges: Sequence[_core.Exchange], nodes: list[int]) -> np.ndarray:
    """Return the bytes that each rank sends to each other."""
    world, window = len(exchanges), Link().window()
    limits = window.in_flight_bytes, window.segment_bytes
    ranks = [_core.Multiplexer(rank, world, *limits, 1, nodes) for rank in range(world)]
    for multiplexer, exchange in zip(ranks, exchanges, strict=True):
        multiplexer.start(exchange)
    sent, awake = np.zeros((world, world), np.int64), deque(range(world))
    while awake:
        rank, has_moved = awake.popleft(), True
        while has_moved:
            has_moved = ranks[rank].progress()
            while (segment := ranks[rank].next_send()) is not None:
                peer, data = segment
                ranks[peer].post_receive(rank)[: len(data)] = data
                ranks[peer].received(rank)
                ranks[rank].sent(peer)
                sent[rank, peer] += len(data)
                has_moved = True
                if peer not in awake:
                    awake.append(peer)
    if not all(exchange.done() and exchange.error() is None for exchange in exchanges):
        raise RuntimeError("an exchange has failed")
    return sent


def measure(
    sample: list[torch.Tensor], layout: str, order: _core.SumOrder, knows_nodes: bool
) -> list[str]:
    count, size = parse_layout(layout)
    world, numbers = count * size, [rank // size for rank in range(count * size)]
    nodes, shapes = numbers if knows_nodes else [], [(tuple(t.shape), 0) for t in sample]
    level = parse_spec("lossless").compress_options(0)
    data = [torch.cat([t.roll(rank, 0).flatten() for t in sample]) for rank in range(world)]
    exchanges = [
        _core.ExchangeBucket(
            0, "bf16", shapes, rank, world, level, order, True, PIECE_ELEMENTS, nodes=nodes
        ).two_shot(data[rank].view(torch.uint8).numpy(), 0)
        for rank in range(world)
    ]
    sent = run(exchanges, nodes)
    if not all(torch.equal(mean, data[0]) for mean in data):
        raise RuntimeError("the ranks' means differ")
    between = sent.reshape(count, size, count, size).sum((1, 3))
    leaving = (between.sum(1) - between.diagonal()) / data[0].nbytes
    ring = size * Nodes(numbers, 0).ring_bytes(data[0].nbytes) / data[0].nbytes
    seconds = sum(e.stats()["encode_s"] + e.stats()["decode_s"] for e in exchanges)
    peers = ((sent + sent.T) > 0).sum(1).max()
    figures = (ring, leaving.mean(), leaving.max())
    return [*(f"{figure:.2f}" for figure in figures), f"{1e3 * seconds / count:.0f}", str(peers)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--captures", type=Path, default=ROOT / "build/gradients")
    parser.add_argument("--layouts", nargs="+", default=["8x8", "32x8"], help="nodes x ranks")
    parser.add_argument("--elements", type=int, default=5_000_000)
    args = parser.parse_args()
    if not (path := args.captures / "gpt2-bf16.safetensors").exists():
        parser.error(f"{path} is missing; run python -m bench.training.capture {args.captures}")
    torch.set_num_threads(1)
    sample = load_sample(path, args.elements)
    rows = [
        [layout, label, *measure(sample, layout, order, knows_nodes)]
        for layout in args.layouts
        for label, order, knows_nodes in ROUTES
    ]
    heading = ["Nodes x ranks", "Route", "Ring", "Mean", "Busiest node", "Coding ms", "Peers"]
    print(markdown_table(heading, rows))


if __name__ == "__main__":
    main()
