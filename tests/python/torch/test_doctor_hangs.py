"""The doctor explains why a job would hang, on hosts in network namespaces. Needs root."""

import contextlib
import ctypes
import io
import os
import subprocess
from pathlib import Path

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

from gradwire.doctor import interfaces  # noqa: E402
from gradwire.doctor.__main__ import main  # noqa: E402
from ranks import run_ranks, successes  # noqa: E402
from torch import distributed as dist  # noqa: E402

from testbed.links import INTERFACE, Link, address, network  # noqa: E402

JOB = ["--parameters=50k", "--dtype=f32", "--step-ms=1"]
LAUNCHER = {"WORLD_SIZE": "2", "MASTER_ADDR": address(0), "MASTER_PORT": "5000"}


def on_two_hosts(worker, *arguments, passes=None):
    with contextlib.ExitStack() as cleanup:
        try:
            spaces = cleanup.enter_context(network(Link(200, 0), 2, passes))
        except (OSError, RuntimeError) as error:
            pytest.skip(f"needs root and network namespaces: {error}")
        return successes(run_ranks(with_messages, 2, spaces, worker, *arguments))


def with_messages(rank, world, spaces, worker, *arguments):
    with Path("/run/netns", spaces[rank]).open() as file:
        assert ctypes.CDLL(None).setns(file.fileno(), 0) == 0
    os.environ.update(LAUNCHER, RANK=str(rank), GLOO_SOCKET_IFNAME=INTERFACE)
    with contextlib.redirect_stderr(io.StringIO()) as messages:
        return worker(rank, *arguments), messages.getvalue()


def add_bridge(name, own_address):
    script = f"ip link add {name} up type bridge; ip addr add {own_address}/24 dev {name}"
    subprocess.check_call(["sh", "-ec", script])


def doctor(rank):
    for i in range(40):  # The list of addresses then no longer fits into one packet.
        add_bridge(f"container-net{i}", f"172.18.{i}.1")
    return main(JOB)


@pytest.mark.slow
def test_a_path_that_drops_large_packets_gets_an_mtu_that_works():
    results = on_two_hosts(doctor, passes=lambda packet: len(packet) <= 1410)
    assert [code for code, _ in results] == [1, 1]
    assert all("are lost; lower the MTU" in messages for _, messages in results)
    assert f"ip link set {INTERFACE} mtu 1400" in results[0][1]


def survey(rank, gloo):
    add_bridge("docker0", "172.17.0.1")
    os.environ["GLOO_SOCKET_IFNAME"] = gloo
    store, _, world = next(dist.rendezvous("env://"))
    nodes = interfaces.survey(store, rank, world)
    interfaces.leave(store, rank, world)
    return nodes[rank].blame("Bootstrap: Using docker0:172.17.0.1<0>"), interfaces.advise(nodes)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("gloo", "cause"),
    [
        (INTERFACE, None),
        ("lo", "lo (127.0.0.1), which other nodes cannot reach"),
        (f"{INTERFACE},docker0", "docker0 (172.17.0.1), whose address another node has too"),
    ],
)
def test_a_container_bridge_and_gloos_wrong_interface_are_named(gloo, cause):
    ((blame, advice), messages), (_, of_rank_1) = on_two_hosts(survey, gloo)
    assert blame == "NCCL uses docker0 (172.17.0.1), whose address another node has too"
    assert f"NCCL_SOCKET_IFNAME=={INTERFACE} on all nodes" in advice
    remedy = (
        f"Gloo listens on {cause}. A job with a Gloo group needs GLOO_SOCKET_IFNAME={INTERFACE}"
    )
    assert messages.count("Warning") == messages.count(remedy) == (2 if cause else 0)
    assert not of_rank_1


def test_a_build_without_nccl_gets_one_sentence(monkeypatch, capsys):
    monkeypatch.setattr(dist, "is_nccl_available", lambda: False)
    for name, value in (LAUNCHER | {"RANK": "0", "MASTER_ADDR": "127.0.0.1"}).items():
        monkeypatch.setenv(name, value)
    assert main([*JOB, "--nccl=ddp", "--timeout=1"]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert line.endswith("--nccl needs the CUDA build of PyTorch, and this build has no NCCL")
