"""Plain sockets in place of Gloo's transport: the same bits, and no wait for a lost rank."""

import os

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

from gradwire import TransportError  # noqa: E402
from gradwire.torch import attach  # noqa: E402
from gradwire.torch._comm.link import MIB, Link  # noqa: E402
from gradwire.torch._session import joining  # noqa: E402
from ranks import run_ranks, successes  # noqa: E402
from torch import nn  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402


def layers(width=64):
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(width, width), nn.Linear(width, 3))


def gradients(model, width=64):
    model.zero_grad()
    generator = torch.Generator().manual_seed(torch.distributed.get_rank())
    model(torch.randn(2, width, generator=generator)).square().sum().backward()
    found = [
        p.grad.to_local() if hasattr(p.grad, "to_local") else p.grad for p in model.parameters()
    ]
    return torch.cat([gradient.flatten() for gradient in found])


def attached(model, spec="lossless", **options):
    joining.measure_link = lambda *_: Link(1e9, piece_bytes=4 * MIB, is_direct=True)
    return attach(model, spec, **options)


def compare(rank, world):
    large = 1500  # its 9 MB exceed the socket buffers
    for wrap, width, options in [
        (DistributedDataParallel, large, {}),
        (DistributedDataParallel, 64, {"piece_elements": 100}),
        (fully_shard, 64, {}),
    ]:
        expected, model = gradients(wrap(layers(width)), width), wrap(layers(width))
        state = attached(model, **options)
        assert torch.equal(gradients(model, width), expected)
        state.close()

    if rank == 1:
        os.environ["GLOO_DEVICE_TRANSPORT"] = "TCP_LAZY"
    state = attached(model := DistributedDataParallel(layers()))
    assert state._session.peers.direct is None
    assert torch.equal(gradients(model), gradients(DistributedDataParallel(layers())))


def test_results_equal_gloos_and_all_ranks_fall_back_together():
    successes(run_ranks(compare, 3))


def fail(rank, world, fault):
    model = DistributedDataParallel(layers())
    state = attached(model, timeout=2 if fault == "stalls" else 100)
    for _ in range(2):
        gradients(model)
    if rank == 1:
        if fault == "dies":
            os._exit(1)
        elif fault == "closes":
            state.close()
        elif fault == "sends a wrong length":
            state._session.peers.direct._streams[0].socket.send(b"\xff" * 4)
        fail.kept = state  # its collection would close the sockets
        return None
    with pytest.raises(RuntimeError):
        gradients(model)
    assert isinstance(state.error, TransportError)
    return str(state.error)


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("dies", "the connection to rank 1 failed"),
        ("closes", "the connection to rank 1 failed"),
        ("stalls", "no progress"),
        ("sends a wrong length", "a segment of 4294967295 bytes"),
    ],
)
def test_a_faulty_rank_ends_the_step(fault, message):
    assert message in successes(run_ranks(fail, 2, fault)[:1])[0]
