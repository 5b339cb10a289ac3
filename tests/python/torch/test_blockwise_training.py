"""The spec "blockwise" under DDP, FSDP2 and HSDP."""

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

import accelerator  # noqa: E402
import torch.distributed.checkpoint as dcp  # noqa: E402
from gradwire import ArgumentError, TransportError  # noqa: E402
from gradwire.torch import Rule, attach, hook  # noqa: E402
from ranks import run_ranks, successes  # noqa: E402
from torch import distributed as dist  # noqa: E402
from torch import nn  # noqa: E402
from torch.distributed.fsdp import fully_shard  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

from testbed.accelerator import simulation  # noqa: E402

NODES = [0, 0, 1, 1]
WIDTH = 128


def builders(device="cpu"):
    """The last layer has two rows, so that some shards are empty."""
    kind, world = torch.device(device).type, dist.get_world_size()
    flat = dist.init_device_mesh(kind, (world,))
    hybrid = dist.init_device_mesh(kind, (2, world // 2), mesh_dim_names=("replicas", "shards"))

    def layers():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(WIDTH, 257), nn.Tanh(), nn.Linear(257, 2)).to(device)

    def sharded(mesh):
        model = layers()
        fully_shard(model[0], mesh=mesh)
        return fully_shard(model, mesh=mesh)

    return {
        "DDP": lambda: DistributedDataParallel(layers(), bucket_cap_mb=0.001),
        "FSDP2": lambda: sharded(flat),
        "HSDP": lambda: sharded(hybrid),
    }


def batch(step):
    generator = torch.Generator().manual_seed(10 * step + dist.get_rank())
    return torch.randn(8, WIDTH, generator=generator)


def local(tensors):
    return torch.cat([(t.to_local() if hasattr(t, "to_local") else t).flatten() for t in tensors])


def gradients(model, inputs):
    model.zero_grad()
    (model(inputs) - 1).square().mean().backward()
    return local(p.grad for p in model.parameters())


def train(model, steps):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for step in steps:
        gradients(model, batch(step))
        optimizer.step()
    return local(model.parameters()).tolist()


def check_training(rank, world, folder):
    weights = {}
    for name, build in builders().items():
        exact = gradients(build(), batch(0))
        state = attach(model := build(), "blockwise(bits=4)", nodes=NODES)
        first, second = (gradients(model, batch(0)) for _ in range(2))
        # The largest of 128 normal values is about 2.8 sigma, so rounding to 4 bits has an error of
        # (2.8 / 7) / sqrt(6) = 0.16 sigma. A value is rounded at most twice.
        assert 0.05 < (first - exact).norm() / exact.norm() < 0.3, name
        assert not torch.equal(first, second)
        stats = state.stats()
        assert stats.steps == 2
        # Under FSDP2, three of four shards of the weights leave a node, whose ranks share that.
        weights_sent = 3 * stats.plain_bytes / 2 if name == "FSDP2" else 0
        sent, ring = stats.between_nodes.sent_bytes, stats.between_nodes.ring_bytes
        assert 0.08 < (sent - weights_sent) / (ring - weights_sent) < 0.14, name

        dcp.save(
            {"model": model.state_dict(), "gradwire": state.state_dict()},
            checkpoint_id=folder / name,
        )
        weights[name] = train(model, range(2))
        state = attach(resumed := build(), "blockwise(bits=4)", nodes=NODES)
        saved = {"model": resumed.state_dict(), "gradwire": state.state_dict()}
        dcp.load(saved, checkpoint_id=folder / name)
        state.load_state_dict(saved["gradwire"])
        assert train(resumed, range(2)) == weights[name], name

        scaler, optimizer = torch.amp.GradScaler("cpu"), torch.optim.SGD(resumed.parameters(), 1.0)
        scaler.scale(resumed(batch(0)).sum() * (torch.inf if rank == 3 else 1)).backward()
        scaler.step(optimizer)
        assert local(resumed.parameters()).tolist() == weights[name], name
    return weights


@pytest.mark.slow
def test_replicas_agree_resume_from_a_distributed_checkpoint_and_skip_an_overflow(tmp_path):
    weights = successes(run_ranks(check_training, 4, tmp_path))
    assert [own["DDP"] for own in weights] == [weights[0]["DDP"]] * 4
    assert [own["HSDP"] for own in weights[:2]] == [own["HSDP"] for own in weights[2:]]


def check_options(rank, world):
    build = builders()["DDP"]
    for spec, options, message in [
        ("blockwise(bits=5)", {}, "bits"),
        ("bf16+blockwise", {}, "after a cast"),
        ("blockwise", {"order": "gloo"}, "order= cannot"),
        ("blockwise", {"rules": [Rule("0.*", spec="lossless")]}, "rules= cannot"),
        ("lossless", {"rules": [Rule("0.*", spec="blockwise")]}, "whole model"),
    ]:
        with pytest.raises(ArgumentError, match=message):
            attach(build(), spec, **options)
    with pytest.raises(ArgumentError, match="by parameter name"):
        hook("blockwise")

    state = attach(model := build(), "blockwise", local_group="auto")
    with model.join(divide_by_initial_world_size=False):
        found = [gradients(model, batch(0)) for _ in range(2 - rank)]
    if rank == 0:  # which took its second step alone; two roundings to 8 bits add 1.3 %
        plain = nn.Sequential(nn.Linear(WIDTH, 257), nn.Tanh(), nn.Linear(257, 2))
        plain.load_state_dict(model.module.state_dict())
        exact = gradients(plain, batch(0))
        assert (found[1] - exact).norm() < 0.02 * exact.norm()
    assert set(state.plan().values()) == {"blockwise(bits=8)"}
    state.close()
    with pytest.raises((RuntimeError, TransportError), match="has been closed"):
        gradients(model, batch(0))


def test_options_are_followed_or_refused():
    successes(run_ranks(check_options, 2))


def check_device(rank, world, device):
    for name, build in builders(device).items():
        attach(model := build(), "blockwise(bits=4)", nodes=NODES)
        inputs, exact = batch(0).to(device), build()
        for _ in range(2):  # DDP waits for the device when it rebuilds its buckets
            gradients(model, inputs)
        simulation.take_waits()
        found = gradients(model, inputs)
        assert not simulation.take_waits(), name
        expected = gradients(exact, inputs)
        assert 0.05 < ((found - expected).norm() / expected.norm()).item() < 0.3, name
    assert simulation.pinned_bytes() == 0


@pytest.mark.slow
@accelerator.simulated_only
def test_gradients_stay_on_the_device_and_the_host_never_waits():
    accelerator.run(check_device, 4)
