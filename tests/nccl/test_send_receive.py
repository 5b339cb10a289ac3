"""ncclSend and ncclRecv deliver every byte."""

import re
import time
from pathlib import Path

import numpy as np
import pytest
from nccl.jobs import NEWEST, SOCKET, assert_same_bytes, gradwire, sample

from testbed.nccl.ranks import RELEASE, ask_all, join

SIZES = [0, 1, 7, 4096, 16_385, 131_072, 131_073, 1_000_002, 9 * 2**20 + 1]


def message(size, sender):
    """Each part compresses differently, and the later ones need not start at a whole element."""
    kinds = ["bf16", "u8", "autocast", "f16"]
    parts = [sample(kind, size // 4 + 1, sender).view(np.uint8)[: size // 4 + 1] for kind in kinds]
    return np.concatenate(parts)[:size]


@pytest.mark.parametrize(
    ("network", "release"), [("Socket", RELEASE), ("gradwire", RELEASE), ("gradwire", NEWEST)]
)
def test_every_rank_exchanges_with_every_other(start, network, release):
    variables = SOCKET if network == "Socket" else gradwire()
    # Without these buffers NCCL would not send small messages under LL.
    job = start([variables | {"NCCL_ALLOC_P2P_NET_LL_BUFFERS": "1"}] * 3, release=release)
    join(job.ranks, "world")
    pairs = [(rank, [p for p in range(3) if p != rank.index]) for rank in job.ranks]
    for size in SIZES:
        for rank, peers in pairs:
            job.put(rank, "own", message(size, rank.index))
            for peer in peers:
                rank.ask(f"zeros from{peer} {size}")
            rank.tell("group world " + " ".join(f"send {p} own recv {p} from{p}" for p in peers))
        for rank in job.ranks:
            rank.answer()
        ask_all(job.ranks, "run")
        for rank, peers in pairs:
            for peer in peers:
                assert_same_bytes(job.get(rank, f"from{peer}"), message(size, peer))
    ask_all(job.ranks, "destroy world")
    job.finish(network)


def test_a_late_receiver_gets_the_last_message_of_a_sender_that_leaves(start):
    job = start([gradwire(compress="always", sockets=3)] * 2)
    sender, receiver = job.ranks
    join(job.ranks, "world")

    job.queue_send(sender, receiver, message(300_000, 0))  # This one also connects them.
    ask_all(job.ranks, "run")

    receiver.ask("zeros data 300000")
    commands = ["group world send 1 data", "run", "destroy world"]
    for command in commands:
        sender.tell(command)
    time.sleep(0.3)
    for command in ["group world recv 0 data", "run", "destroy world"]:
        receiver.ask(command)
    for _ in commands:
        sender.answer()
    assert_same_bytes(job.get(receiver, "data"), message(300_000, 0))
    job.finish("gradwire")


def test_sends_use_several_sockets_and_threads_although_nccl_cuts_them_small(start):
    counts = []
    for sockets, threads in [(1, 1), (4, 2)]:
        # The history has a thread of its own, and would leave little of these messages.
        job = start([gradwire(compress="always", sockets=sockets, threads=threads, history=0)] * 2)
        sender, receiver = job.ranks
        join(job.ranks, "world")
        for _ in range(5):
            job.queue_send(sender, receiver, message(9 * 2**20, 0))
            ask_all(job.ranks, "run")
        assert_same_bytes(job.get(receiver, "data"), message(9 * 2**20, 0))
        process = Path(f"/proc/{receiver.process.pid}")
        names = [path.read_text().strip() for path in process.glob("task/*/comm")]
        counts.append((len(list((process / "fd").iterdir())), names.count("gradwire")))
    assert counts[1][0] >= counts[0][0] + 3
    assert [threads for _, threads in counts] == [0, 1]


def test_a_rank_that_only_receives_reports_that(start):
    job = start([gradwire()] * 2)
    sender, receiver = job.ranks
    join(job.ranks, "world")
    job.queue_send(sender, receiver, message(3_000_000, 0))
    ask_all(job.ranks, "run")
    ask_all(job.ranks, "destroy world")
    job.finish("gradwire")
    assert re.search(r"sent nothing, and received [\d.]+ MB for NCCL's 3\.0 MB", receiver.log())
