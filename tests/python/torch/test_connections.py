"""Several connections between two ranks: the same results, their number, and their failures."""

import contextlib
import os
import signal
import socket
import ssl
import subprocess
import sys
import threading

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

import gradwire  # noqa: E402
from exiting import slow_exit  # noqa: E402
from faults import break_connection, byte_counts, peers_of  # noqa: E402
from gradwire.torch import DiLoCo, GossipOptimizer, ShardedOptimizer, attach, register_backend  # noqa: E402
from gradwire.torch._comm.link import Link  # noqa: E402
from gradwire.torch._session import joining  # noqa: E402
from ranks import run_ranks, successes  # noqa: E402
from skips import needs_program  # noqa: E402
from torch import distributed as dist  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402


def replicated(**options):
    torch.manual_seed(0)
    model = DistributedDataParallel(torch.nn.Linear(400, 400))
    if options:
        attach(model, **options)
    return model


def gradient(model, rank):
    model.zero_grad()
    batch = torch.randn(8, 400, generator=torch.Generator().manual_seed(rank))
    model(batch).square().sum().backward()
    return model.module.weight.grad


def check_results(rank, world):
    expected = gradient(replicated(), rank)
    for nodes in ([0, 1, 2], [0, 0, 1]):
        model = replicated(spec="lossless", nodes=nodes, connections=3)
        assert torch.equal(gradient(model, rank), expected)
    one, three = (replicated(spec="qsgd", nodes=[0, 1, 2], connections=n) for n in (1, 3))
    assert torch.equal(gradient(one, rank), gradient(three, rank))


@pytest.mark.slow
def test_results_do_not_depend_on_the_connections():
    successes(run_ranks(check_results, 3))


def check_front_ends(rank, world):
    os.environ["GRADWIRE_NODE"] = str(rank)
    counts, allow = [], joining.allow_connections
    joining.allow_connections = lambda peers, count: counts.append(count) or allow(peers, count)

    def sgd(model):
        return torch.optim.SGD(model.parameters(), lr=0.1)

    def fsdp(model, **options):
        attach(fully_shard(model), "lossless", **options)
        return sgd(model)

    def backend(model, **options):
        register_backend(min_bytes=1, **options)
        dist.all_reduce(torch.ones(100), group=dist.new_group(backend="gradwire"))
        return sgd(model)

    for make in (
        lambda model, **options: ShardedOptimizer(torch.optim.SGD, model.parameters(), **options),
        lambda model, **options: DiLoCo(model, sgd(model), 1, **options),
        lambda model, **options: GossipOptimizer(sgd(model), **options),
        fsdp,
        backend,
    ):
        counts.clear()
        optimizer = make(model := torch.nn.Linear(64, 64), connections=2)
        model(torch.ones(64)).sum().backward()
        optimizer.step()
        assert set(counts) == {2}
        dist.barrier()
    for wrong in (0, 129, True, "auto"):
        with pytest.raises(gradwire.ArgumentError, match="connections must be 1 to 128"):
            replicated(spec="lossless", connections=wrong)
    with pytest.raises(gradwire.ArgumentError, match="connections 2"):
        replicated(spec="lossless", connections=2 + rank)


@pytest.mark.slow
def test_front_ends_take_the_number_of_connections_and_check_it():
    successes(run_ranks(check_front_ends, 2))


def check_broken(rank, world, direction):
    model = replicated(spec="lossless", nodes=range(world), connections=3, timeout=60)
    gradient(model, rank)  # DDP then rebuilds its buckets, which changes the order of summation
    expected = gradient(model, rank).clone()

    def train(steps=200):
        for _ in range(steps):
            assert torch.equal(gradient(model, rank), expected)

    if rank == 1:
        break_connection(direction, lambda: train(3))
    with pytest.raises(RuntimeError, match="connection to rank") as caught:
        train()
    assert "no progress" not in str(caught.value)


@pytest.mark.slow
@pytest.mark.parametrize("direction", ["in", "out"])
def test_one_broken_connection_of_several_is_an_error_on_all_ranks(direction):
    successes(run_ranks(check_broken, 3, direction))


def check_socket_count(rank, world):
    model = replicated(spec="lossless", nodes=range(world), connections=5)
    before = len(byte_counts())
    dist.barrier()
    for _ in range(10):
        gradient(model, rank)
    added = len(byte_counts()) - before
    dist.barrier()  # A rank that returns closes its connections.
    return added


def test_the_stated_number_of_connections_is_opened_in_each_direction():
    assert successes(run_ranks(check_socket_count, 2)) == [10, 10]


def check_leaders(rank, world):
    os.environ["GRADWIRE_NODE"] = str(rank // 2)
    site, _ = dist.new_subgroups(2)
    model = DistributedDataParallel(torch.nn.Linear(64, 64), process_group=site)
    optimizer = DiLoCo(model, torch.optim.SGD(model.parameters(), lr=0.1), 1, connections=3)
    model(torch.ones(64)).sum().backward()
    optimizer.step()
    return optimizer._rounds.sites._leader_peers.tcp.sockets(1 - rank // 2) if rank % 2 == 0 else 0


@pytest.mark.slow
def test_the_leaders_of_diloco_sites_get_the_stated_number_too():
    assert successes(run_ranks(check_leaders, 4)) == [3, 0, 3, 0]


def check_strangers(rank, world):
    plain, model = replicated(), replicated()
    state = attach(model, "lossless")
    address = ("127.0.0.1", peers_of(state).tcp.port)
    silent, slow, wrong = (socket.create_connection(address, 60) for _ in range(3))
    slow.sendall(b"grad")
    wrong.sendall(b"gradwire".ljust(112, b"\0") + bytes(1000))
    with silent, slow, wrong:
        for _ in range(3):
            assert torch.equal(gradient(model, rank), gradient(plain, rank))
        with contextlib.suppress(ConnectionResetError):
            assert wrong.recv(1) == b""


def test_strangers_get_no_answer_and_do_not_disturb_the_job():
    successes(run_ranks(check_strangers, 2))


def check_fast_link(rank, world):
    # This link is so fast that no coder keeps up with it.
    joining.measure_link = lambda *_: Link(1e14, 1e-6, 1e-9, 4e-9)
    plain, model = replicated(), replicated()
    state = attach(model, "lossless", nodes=[0, 1])
    totals = [0]
    for _ in range(6):
        assert torch.equal(gradient(model, rank), gradient(plain, rank))
        totals.append(state.stats().sent_bytes)
        assert totals[-1] - totals[-2] < 0.9 * 4 * 400 * 401


@pytest.mark.slow
def test_lossless_compresses_every_step_however_fast_the_link_seems():
    successes(run_ranks(check_fast_link, 2))


def check_fork(rank, world):
    plain, model = replicated(), replicated()
    state = attach(model, "lossless", threads=2)
    assert torch.equal(gradient(model, rank), gradient(plain, rank))
    if (child := os.fork()) == 0:
        state._session._supervisor.engine.close()
        peers_of(state).tcp.close()
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    assert torch.equal(gradient(model, rank), gradient(plain, rank))


def test_a_forked_child_that_exits_leaves_the_connections_open():
    successes(run_ranks(check_fork, 2))


def check_interrupt(rank, world):
    optimizer = GossipOptimizer(torch.optim.SGD(torch.nn.Linear(4, 4).parameters(), lr=0.1))
    if rank == 0:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        threading.Timer(0.3, signal.pthread_kill, (threading.get_ident(), signal.SIGINT)).start()
        with pytest.raises(KeyboardInterrupt):
            optimizer.step()  # The other rank never takes its step.
        optimizer.close()
        assert "gradwire-exchange" not in [thread.name for thread in threading.enumerate()]
    dist.barrier()  # Until here, the other rank must keep its connections open.


@pytest.mark.slow
def test_ctrl_c_ends_a_wait_and_closing_then_ends_the_thread():
    successes(run_ranks(check_interrupt, 2))


def tls_files(folder):
    files = {"PKEY": "key", "CERT": "certificate", "CA_FILE": "certificate"}
    return {f"GLOO_DEVICE_TRANSPORT_TCP_TLS_{k}": str(folder / name) for k, name in files.items()}


def check_tls(rank, world, folder):
    os.environ.update(tls_files(folder), GLOO_DEVICE_TRANSPORT="TCP_TLS")
    # PyTorch has read the first variable already, and so this Gloo goes on without TLS.
    plain, model = replicated(), replicated()
    state = attach(model, "lossless", nodes=range(world), connections=3)
    for _ in range(3):
        assert torch.equal(gradient(model, rank), gradient(plain, rank))
    client = ssl.create_default_context(cafile=folder / "certificate")
    client.load_cert_chain(folder / "certificate", folder / "key")
    client.check_hostname = False
    address = ("127.0.0.1", peers_of(state).tcp.port)
    with socket.create_connection(address, 60) as raw, client.wrap_socket(raw) as secured:
        version = secured.version()
    dist.barrier()
    return version


@pytest.fixture
def certified(tmp_path):
    """A folder with a key and a certificate that is its own authority."""
    needs_program("openssl")
    request = "req -x509 -newkey rsa:2048 -nodes -keyout key -out certificate -subj /CN=job"
    subprocess.run(["openssl", *request.split()], cwd=tmp_path, check=True, capture_output=True)
    return tmp_path


@pytest.mark.slow
def test_the_transport_uses_tls_when_gloo_is_told_to(certified):
    assert successes(run_ranks(check_tls, 2, certified)) == ["TLSv1.3"] * 2


JOB = """
import sys, torch, gradwire.torch
rank = int(sys.argv[1])
torch.distributed.init_process_group("gloo", sys.argv[2], rank=rank, world_size=2)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(400, 400))
gradwire.torch.attach(model, "lossless", timeout=60)
model(torch.full((400,), 2.0 * rank)).sum().backward()
assert model.module.weight.grad.unique().tolist() == [1.0]
torch.distributed.barrier()
"""


@pytest.mark.skipif(torch.version.cuda is None, reason="PyTorch's CPU build has no TLS in Gloo")
def test_a_job_whose_gloo_uses_tls_trains_and_exits(certified):
    variables = {"GLOO_DEVICE_TRANSPORT": "TCP_TLS", "GLOO_SOCKET_IFNAME": "lo"}
    variables = os.environ | variables | tls_files(certified)
    probe = "import torch; torch.distributed.ProcessGroupGloo.create_device(interface='lo')"
    plain = subprocess.run(
        [sys.executable, "-c", probe], env=variables, capture_output=True, text=True, check=False
    )
    if "unsupported gloo device" in plain.stderr:
        pytest.skip("this build of PyTorch has no TLS in Gloo")
    ranks = [
        subprocess.Popen(
            [sys.executable, "-c", JOB, rank, f"file://{certified}/store"], env=variables
        )
        for rank in "01"
    ]
    assert [rank.wait(200) for rank in ranks] == [0, 0]


EXITING_JOB = """
import os, sys, time, torch, torch.distributed as dist, gradwire.torch
rank = int(sys.argv[1])
dist.init_process_group("gloo", sys.argv[2], rank=rank, world_size=2)
os.environ["GLOO_DEVICE_TRANSPORT"] = sys.argv[3]  # Only gradwire still reads this.
layers = torch.nn.Sequential(*(torch.nn.Linear(1024, 1024) for _ in range(12)))
model = torch.nn.parallel.DistributedDataParallel(layers, bucket_cap_mb=4)
gradwire.torch.attach(model, "lossless(level=2)", timeout=60)
for step in range(3):
    if step == 2:  # The other layers' gradients are under way when this hook runs.
        layers[0].weight.register_hook(lambda _: sys.exit(7))
        dist.barrier()
        time.sleep(0.2 * rank)
    try:
        model(torch.randn(4, 1024)).square().sum().backward()
    except RuntimeError:
        sys.exit(7 if step == 2 else 1)
"""


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["TCP", "TCP_TLS"])
@pytest.mark.exhaustive(except_for=["TCP"])
def test_a_rank_that_exits_during_an_exchange_keeps_its_status(certified, transport):
    variables = os.environ | tls_files(certified) | slow_exit(certified)
    ranks = [
        subprocess.Popen(
            [sys.executable, "-c", EXITING_JOB, rank, f"file://{certified}/store", transport],
            env=variables | {"GLOO_SOCKET_IFNAME": "lo", "GRADWIRE_NODE": rank},
        )
        for rank in "01"
    ]
    assert [rank.wait(200) for rank in ranks] == [7, 7]
