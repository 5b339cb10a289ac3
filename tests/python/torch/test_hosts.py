"""Ranks on hosts of their own: interfaces, firewalls and long links. Needs root."""

import contextlib
import ctypes
import logging
import os
import socket
import subprocess
import time
from datetime import timedelta
from functools import partial
from logging.handlers import BufferingHandler
from pathlib import Path
from unittest import mock

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

import gradwire  # noqa: E402
from faults import peers_of, set_timeout  # noqa: E402
from gradwire import _core  # noqa: E402
from gradwire.torch import DiLoCo, attach  # noqa: E402
from gradwire.torch._comm import gloo, link, rendezvous  # noqa: E402
from gradwire.torch._comm import network as search  # noqa: E402
from gradwire.torch._comm.peers import Peers  # noqa: E402
from gradwire.torch._frontends.backend.group import group_factory  # noqa: E402
from gradwire.torch._session import joining  # noqa: E402
from ranks import run_ranks, successes  # noqa: E402
from torch import distributed as dist  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402
from training_loop import take_steps  # noqa: E402

from testbed.links import INTERFACE, Link, address, network  # noqa: E402

TIMEOUT = timedelta(seconds=100)
FORGET_S = 2.5


def on_hosts(worker, hosts, *arguments, text="1gbit", passes=None):
    with contextlib.ExitStack() as cleanup:
        try:
            spaces = cleanup.enter_context(network(Link.parse(text), hosts, passes))
        except (OSError, RuntimeError) as error:
            pytest.skip(f"needs root and network namespaces: {error}")
        return successes(run_ranks(worker, hosts, spaces, *arguments))


def enter(space):
    """Move to a host. The default group and its store keep their connections outside."""
    with Path("/run/netns", space).open() as file:
        assert ctypes.CDLL(None).setns(file.fileno(), 0) == 0
    del os.environ["GLOO_SOCKET_IFNAME"]


def flow(packet):
    return frozenset([packet[12:16] + packet[20:22], packet[16:20] + packet[22:24]])


def check_interfaces(rank, world, spaces):
    enter(spaces[rank])
    # Debian resolves a host's own name to this address.
    store = dist.TCPStore(address(0) if rank else "127.0.1.1", 5000, world, rank == 0, TIMEOUT)

    def connect(parent, **variables):
        os.environ.update(variables)
        try:
            peers = Peers(parent, TIMEOUT)
        finally:
            for name in variables:
                del os.environ[name]
        assert peers.all_gather(torch.tensor(rank)).tolist() == [0, 1]
        assert (peers.interface.address, peers.interface.interface) == (address(rank), INTERFACE)
        return peers.interface.reason

    group, search._REACH_S = rendezvous.NewGroup(store, rank, world), 1
    reasons = [
        connect(group),
        connect(group, NCCL_SOCKET_IFNAME="link"),
        connect(group, NCCL_SOCKET_IFNAME="lo", GLOO_SOCKET_IFNAME=INTERFACE),
        connect(None),  # its store tells nothing of the route
    ]
    with pytest.raises(gradwire.TransportError, match=r"cannot reach rank . .* a loopback address"):
        connect(group, GLOO_SOCKET_IFNAME="lo")
    with pytest.raises(gradwire.TransportError, match=r"rank 1 on .*absent0"):
        connect(group, GLOO_SOCKET_IFNAME="absent0" if rank else INTERFACE)
    backend = group_factory("lossless", 2**16, None, None)(store, rank, world, TIMEOUT)
    backend.allreduce([small := torch.ones(1)], dist.AllreduceOptions()).wait()  # left to Gloo
    assert small == world
    dist.barrier()
    return reasons


@pytest.mark.slow
def test_hosts_find_their_interface():
    named = ["NCCL_SOCKET_IFNAME", "GLOO_SOCKET_IFNAME", "the first interface"]
    assert on_hosts(check_interfaces, 2) == [
        ["the route to the other ranks", *named],
        ["the route to the store", *named],
    ]


def check_unreachable(rank, world, spaces):
    enter(spaces[rank])
    search._REACH_S, search._OUTAGE_S = 1, 0
    with pytest.raises(gradwire.TransportError) as caught:
        Peers(None, TIMEOUT)
    return str(caught.value)


@pytest.mark.slow
def test_all_ranks_learn_which_two_cannot_reach_each_other():
    blocked = {socket.inet_aton(address(host)) for host in (1, 2)}
    for message in on_hosts(check_unreachable, 3, passes=lambda p: {p[12:16], p[16:20]} != blocked):
        assert "cannot reach rank 1" in message or "cannot reach rank 2" in message
        assert address(1) in message
        assert address(2) in message


def check_partial_network(rank, world, spaces):
    enter(spaces[rank])
    os.environ.update(TORCH_GLOO_LAZY_INIT="1", GLOO_SOCKET_IFNAME=INTERFACE)
    search._REACH_S = search._OPTIONAL_REACH_S = 0.1
    search._NO_ROUTE_S = 0
    logging.getLogger("gradwire.torch").addHandler(log := BufferingHandler(100))
    group = dist.new_group(timeout=TIMEOUT)
    store = dist.TCPStore(address(0), 5000, world, rank == 0, TIMEOUT)
    backend = group_factory("lossless", 1, None, None)(store, rank, world, TIMEOUT)
    backend.allreduce([ones := torch.ones(100)], dist.AllreduceOptions()).wait()
    assert ones.tolist() == [world] * 100

    def losses(wrap, spec=None):
        torch.manual_seed(0)
        model, batch = wrap(torch.nn.Linear(40, 40)), torch.randn(4, 40) + rank
        assert spec is None or attach(model, spec).options.is_disabled
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        return take_steps(optimizer, lambda _: model(batch).square().mean(), range(3))

    ddp = partial(DistributedDataParallel, process_group=group)
    fsdp = partial(fully_shard, mesh=dist.DeviceMesh.from_group(group, "cpu"))
    assert losses(ddp) == losses(ddp, "powersgd")
    assert losses(fsdp) == losses(fsdp, "lossless")
    dist.barrier()
    return sum("runs uncompressed" in record.getMessage() for record in log.buffer)


@pytest.mark.slow
def test_a_job_runs_where_lazy_gloo_needs_no_connection_between_two_ranks():
    blocked = {socket.inet_aton(address(host)) for host in (1, 4)}
    warnings = on_hosts(check_partial_network, 5, passes=lambda p: {p[12:16], p[16:20]} != blocked)
    assert warnings == [3, 0, 0, 0, 0]


def assert_trains_like_ddp(rank, **options):
    plain, model = (DistributedDataParallel(torch.nn.Linear(512, 512)) for _ in range(2))
    model.load_state_dict(plain.state_dict())
    state, batch = attach(model, "lossless", **options), torch.randn(64, 512) + rank
    for module in (plain, model):
        module(batch).square().sum().backward()
    assert torch.equal(model.module.weight.grad, plain.module.weight.grad)
    return state


def check_training(rank, world, spaces):
    enter(spaces[rank])
    search._REACH_S = search._OPTIONAL_REACH_S = 0.3
    state = assert_trains_like_ddp(rank, connections=3)
    dist.barrier()
    state.close()


def is_request_to_connect(packet):
    return packet[9] == socket.IPPROTO_TCP and packet[33] & 0x12 == 0x02


@pytest.mark.slow
def test_hosts_that_connect_only_in_gloos_direction_train():
    on_hosts(
        check_training, 3, passes=lambda p: not is_request_to_connect(p) or p[12:16] > p[16:20]
    )


@pytest.mark.slow
def test_attach_outlasts_an_outage():
    requests = set()

    def passes(packet):
        if is_request_to_connect(packet):
            requests.add(flow(packet))
        return len(requests) > 6

    on_hosts(check_training, 2, passes=passes)


def check_gloos_addresses(rank, world, spaces, folder):
    """Only the host names' addresses work, and each host has a side network of its own."""
    enter(spaces[rank])
    assert ctypes.CDLL(None).unshare(0x04020000) == 0  # its own host name and mounts
    socket.sethostname("own")
    (names := folder / f"hosts{rank}").write_text(f"{address(rank)} own\n")
    for command in (
        "mount --make-rprivate /",
        f"mount --bind {names} /etc/hosts",
        "ip link add side0 up type veth peer name side1",
        "ip link set side1 up",
        f"ip addr add 10.97.{rank}.1/24 dev side0",
        f"ip addr add {'fd97::1/64 nodad' if rank else '10.96.0.1/24'} dev side1",
    ):
        subprocess.run(command.split(), check=True)
    search._REACH_S = 1
    for name in ("side0", "side1"):  # no route, and different address families
        os.environ["NCCL_SOCKET_IFNAME"] = name
        while _core.choose_interface("", []).interface != name:  # It is not running yet.
            time.sleep(0.05)
        state = assert_trains_like_ddp(rank)
        assert peers_of(state).interface.reason == "the host name"
        dist.barrier()
    for value in ("x", f"{INTERFACE},"):  # PyTorch accepts both.
        os.environ["GLOO_SOCKET_IFNAME"] = value
        assert Peers(None, TIMEOUT).interface.address == address(rank)


@pytest.mark.slow
def test_hosts_fall_back_on_gloos_addresses(tmp_path):
    on_hosts(check_gloos_addresses, 2, tmp_path)


def check_quiet(rank, world, spaces):
    enter(spaces[rank])

    def site(keep_alive_s, **options):
        gloo.KEEP_ALIVE_S, model = keep_alive_s, torch.nn.Linear(256, 256)
        optimizer = DiLoCo(model, torch.optim.SGD(model.parameters(), lr=0.1), **options)
        optimizer.sync()
        return optimizer

    kept = [site(1, connections=1), site(1, connections=3)]
    peers = Peers(None, TIMEOUT)  # Small collectives have connections of their own.
    forgotten = site(1000)
    time.sleep(FORGET_S + 1)
    assert peers.all_true(True)
    for optimizer in kept:
        optimizer.sync()
    short_timeout = mock.patch.object(Peers, "timeout", timedelta(seconds=4))
    with short_timeout, pytest.raises(gradwire.TransportError):
        forgotten.sync()


@pytest.mark.realtime
@pytest.mark.slow
def test_connections_survive_a_firewall_that_forgets_idle_ones():
    last_seen = {}

    def passes(packet):
        now = time.monotonic()
        if is_known := now - last_seen.get(flow(packet), now) < FORGET_S:
            last_seen[flow(packet)] = now
        return is_known

    on_hosts(check_quiet, 2, passes=passes)


def check_stalled(rank, world, spaces):
    enter(spaces[rank])
    model = DistributedDataParallel(torch.nn.Linear(512, 512))
    set_timeout(attach(model, "lossless", connections=4), 4)

    def train():
        for _ in range(20):
            model(torch.randn(64, 512)).square().sum().backward()

    with pytest.raises(RuntimeError, match=r"no progress|rank . failed|closed"):
        train()


@pytest.mark.slow
def test_one_stalled_connection_of_several_is_an_error_on_all_ranks():
    carried, stalled = {}, []

    def passes(packet):
        if b"gradwire" in packet or flow(packet) in carried:  # Gloo's connections do not greet.
            carried[flow(packet)] = carried.get(flow(packet), 0) + len(packet)
            if not stalled and carried[flow(packet)] > 200_000:
                stalled.append(flow(packet))
        return flow(packet) not in stalled

    on_hosts(check_stalled, 2, passes=passes)


def check_long_link(rank, world, spaces):
    enter(spaces[rank])
    # Socket buffers this small limit one connection to a fraction of the long link.
    # They must exceed a piece of 128 KiB, or one socket with whole pieces is as fast as four.
    Path("/proc/sys/net/ipv4/tcp_wmem").write_text("4096 262144 262144")
    joining.measure_link = link.measure_link
    return assert_trains_like_ddp(rank).options.link.connections


@pytest.mark.slow
def test_only_a_long_link_gets_several_connections():
    assert min(on_hosts(check_long_link, 2, text="300mbit+120ms")) > 2
    assert on_hosts(check_long_link, 2, text="1gbit") == [1, 1]
