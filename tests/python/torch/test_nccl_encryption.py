"""On an NCCL group, gradwire sends no tensors itself that NCCL may be encrypting."""

import ctypes
import os
import subprocess
from unittest import mock

import pytest

torch = pytest.importorskip("torch", reason="gradwire.torch needs PyTorch")

import gradwire  # noqa: E402
from gradwire.torch import DiLoCo, ShardedOptimizer, attach  # noqa: E402
from ranks import run_ranks, successes  # noqa: E402
from torch import distributed as dist  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402


def is_averaged_exactly(rank):
    """Tell whether a lossy spec leaves the gradients of a step as they are under plain DDP."""
    gradients = []
    for spec in (None, "qsgd"):
        torch.manual_seed(0)
        model = DistributedDataParallel(torch.nn.Linear(200, 200))
        if spec:
            attach(model, spec)
        batch = torch.randn(8, 200, generator=torch.Generator().manual_seed(rank))
        model(batch).square().sum().backward()
        gradients.append(model.module.weight.grad)
    return torch.equal(*gradients)


def check_rule(rank, world, folder):
    as_nccl = mock.patch.object(dist, "get_backend_config", return_value="cpu:gloo,cuda:nccl")
    ctypes.CDLL(str(folder / "wheel.so"))
    with as_nccl:
        assert not is_averaged_exactly(rank)
    if rank == 1:
        ctypes.CDLL(str(folder / "tls.so"))
    assert not is_averaged_exactly(rank)  # Gloo's groups are not concerned.
    with as_nccl:
        assert is_averaged_exactly(rank)
        model = torch.nn.Linear(200, 200)
        for start in (
            lambda: attach(DistributedDataParallel(model), "dgc(momentum=0.9)"),
            lambda: DiLoCo(model, torch.optim.SGD(model.parameters(), lr=0.1)),
            lambda: ShardedOptimizer(torch.optim.SGD, model.parameters(), lr=0.1),
        ):
            with pytest.raises(gradwire.ArgumentError, match="GRADWIRE_NCCL_CLEARTEXT=on"):
                start()
        with mock.patch.dict(os.environ, GRADWIRE_NCCL_CLEARTEXT="on"):
            assert not is_averaged_exactly(rank)


@pytest.mark.slow
def test_all_ranks_keep_to_nccl_if_one_can_encrypt(tmp_path):
    for name, warning in (("wheel", "NCCL was built without TLS support"), ("tls", "")):
        source = f'const char *ncclSetEncryption(void) {{ return "{warning}"; }}'
        command = ["cc", "-shared", "-fPIC", "-x", "c", "-", "-o", tmp_path / f"{name}.so"]
        subprocess.run(command, input=source, text=True, check=True)
    successes(run_ranks(check_rule, 2, tmp_path))
