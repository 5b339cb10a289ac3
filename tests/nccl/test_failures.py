"""A failure is an NCCL error, with a warning that names the peer and the cause."""

import re
import socket
import threading
import time

import pytest
from nccl.jobs import gradwire, sample, warnings

from testbed.nccl.ranks import RankError, ask_all, join, start_joining


def assert_warns(rank, hosts, cause):
    peer = 1 - rank.index
    about_peer = [line for line in warnings(rank) if hosts.addresses[peer] in line]
    assert any(hosts.names[peer] in line and re.search(cause, line) for line in about_peer), (
        warnings(rank)
    )


def assert_fails(rank, command):
    with pytest.raises(RankError, match="NCCL error"):
        rank.ask(command)


@pytest.mark.parametrize("protocol", ["Simple", "LL"])
def test_a_killed_peer(start_either, two_hosts, protocol):
    hosts = two_hosts()
    job = start_either(
        [gradwire() | hosts.variables | {"NCCL_PROTO": protocol}] * 2, hosts.prefixes
    )
    survivor, victim = job.ranks
    join(job.ranks, "world")
    job.queue_all_reduce("world", "bf16", 12_000_000)
    ask_all(job.ranks, "run 10")
    victim.process.kill()
    assert_fails(survivor, "run")
    assert_warns(survivor, hosts, "closed|reset")
    survivor.ask("abort world")
    survivor.finish()


def test_a_host_that_falls_silent(start_either, two_hosts):
    is_down = threading.Event()
    hosts = two_hosts(lambda packet: not is_down.is_set())
    job = start_either([gradwire(timeout=2) | hosts.variables] * 2, hosts.prefixes)
    join(job.ranks, "world")
    job.queue_all_reduce("world", "bf16", 12_000_000)
    ask_all(job.ranks, "run 10")
    is_down.set()
    for rank in job.ranks:
        rank.tell("run")
    for rank in job.ranks:
        with pytest.raises(RankError, match="NCCL error"):
            rank.answer()
        assert_warns(rank, hosts, "stopped answering")
    ask_all(job.ranks, "abort world")
    job.finish("gradwire")


def test_a_receiver_may_be_late_but_its_host_may_not_fall_silent(start_either, two_hosts):
    is_down = threading.Event()
    hosts = two_hosts(lambda packet: not is_down.is_set())
    job = start_either([gradwire(timeout=2) | hosts.variables] * 2, hosts.prefixes)
    sender, receiver = job.ranks
    join(job.ranks, "world")
    job.queue_send(sender, receiver, sample("u8", 40_000_000, 0))  # This fills TCP's window.
    sender.tell("run")
    time.sleep(2.5)
    assert not warnings(sender)
    is_down.set()
    with pytest.raises(RankError, match="NCCL error"):
        sender.answer()
    assert_warns(sender, hosts, "stopped answering")


def test_a_message_that_is_larger_than_its_receive(start_either, two_hosts):
    hosts = two_hosts()
    variables = gradwire(compress="always") | hosts.variables
    # NCCL receives into whole slots, whose size the ranks must agree on.
    job = start_either([variables, variables | {"NCCL_P2P_NET_CHUNKSIZE": "32768"}], hosts.prefixes)
    sender, receiver = job.ranks
    join(job.ranks, "world")
    job.queue_send(sender, receiver, sample("bf16", 2**20, 0))
    sender.tell("run")
    assert_fails(receiver, "run")
    assert_warns(receiver, hosts, "131072 bytes.*32768")
    assert not job.get(receiver, "data").any()


class Damage:
    """Once it is armed, flips one bit in the first large packet from host 0."""

    def __init__(self):
        self.source = None

    def __call__(self, packet):
        if packet[12:16] != self.source or len(packet) < 1000:
            return True
        self.source, damaged = None, bytearray(packet)
        damaged[600] ^= 1
        return bytes(damaged)


@pytest.mark.parametrize(
    "variables",
    [
        {},
        {"GRADWIRE_NCCL_COMPRESS": "never"},
        {"NCCL_ALLOC_P2P_NET_LL_BUFFERS": "1", "NCCL_P2P_LL_THRESHOLD": str(2**30)},
    ],
    ids=["coded", "raw", "LL"],
)
def test_a_damaged_byte_is_not_delivered(start, two_hosts, variables):
    damage = Damage()
    hosts = two_hosts(damage)
    job = start([gradwire() | hosts.variables | variables] * 2, hosts.prefixes)
    sender, receiver = job.ranks
    join(job.ranks, "world")
    values = sample("bf16", 12_000, 0)  # This is a single message under every protocol.
    job.queue_send(sender, receiver, values)
    damage.source = socket.inet_aton(hosts.addresses[0])
    sender.ask("run")
    assert_fails(receiver, "run")
    assert_warns(receiver, hosts, "checksum")
    assert not job.get(receiver, "data").any()


@pytest.mark.parametrize("lacking", [0, 1])
def test_a_node_without_the_plugin(start, two_hosts, lacking):
    hosts = two_hosts()
    variables = [gradwire() | hosts.variables for _ in range(2)]
    del variables[lacking]["LD_LIBRARY_PATH"]
    job = start(variables, hosts.prefixes)
    start_joining(job.ranks, "world")
    for rank in job.ranks:
        with pytest.raises(RankError, match="ncclCommInitRank: NCCL error"):
            rank.answer()
    assert "Using network Socket" in job.ranks[lacking].log()
    equipped = job.ranks[1 - lacking]
    # NCCL's own handle has the peer's address, but not its name.
    address = hosts.addresses[lacking]
    assert any(address in line and "plugin" in line for line in warnings(equipped))


def test_a_node_without_the_plugin_does_not_start_if_the_network_is_named(start):
    equipped = gradwire() | {"NCCL_NET": "gradwire"}
    lacking = {name: value for name, value in equipped.items() if name != "LD_LIBRARY_PATH"}
    job = start([equipped, lacking])
    start_joining(job.ranks, "world")
    # This happens before NCCL's bootstrap, in which the other rank waits as for any absent node.
    with pytest.raises(RankError, match="ncclCommInitRank: NCCL error"):
        job.ranks[1].answer()
    assert any("NET plugin" in line for line in warnings(job.ranks[1]))
