"""PyTorch on two real GPUs gets the same bits with and without the plugin."""

import os
import re
import subprocess
import sys

import pytest

torch = pytest.importorskip("torch")

from nccl.jobs import CLI  # noqa: E402

from nccl import gpu_job  # noqa: E402

pytestmark = pytest.mark.skipif(
    torch.cuda.device_count() < 2 or torch.version.cuda is None, reason="needs 2 NVIDIA GPUs"
)

# NCCL has no other route left than the network, although both GPUs are in one machine.
THROUGH_THE_NETWORK = {
    "NCCL_P2P_DISABLE": "1",
    "NCCL_SHM_DISABLE": "1",
    "NCCL_NVLS_ENABLE": "0",
    "NCCL_IB_DISABLE": "1",
    "NCCL_SOCKET_IFNAME": "lo",
    "NCCL_DEBUG": "INFO",
    "GRADWIRE_NCCL_COMPRESS": "always",
}


def run(folder, prefix, variables, network):
    folder.mkdir()
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("NCCL_")}
    done = subprocess.run(
        [*prefix, *torchrun, gpu_job.__file__, folder],
        env=inherited | THROUGH_THE_NETWORK | variables,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    assert set(re.findall(r"via NET/([^/]+)/", done.stdout)) == {network}
    return [torch.load(folder / f"rank{rank}.pt") for rank in range(2)]


def have_same_bits(first, second):
    pairs = zip(first, second, strict=True)
    return all(torch.equal(a.view(torch.uint8), b.view(torch.uint8)) for a, b in pairs)


@pytest.mark.parametrize("protocol", ["Simple", "LL"])
def test_the_plugin_changes_no_bit_on_a_real_device(tmp_path, protocol):
    variables = {"NCCL_PROTO": protocol}
    plain = run(tmp_path / "plain", [], variables | {"NCCL_NET_PLUGIN": "none"}, "Socket")
    coded = run(tmp_path / "coded", [CLI, "nccl", "--force", "--"], variables, "gradwire")
    for rank in range(2):
        assert len(coded[rank]) == len(gpu_job.DTYPES) * len(gpu_job.COUNTS)
        for key, results in coded[rank].items():
            assert have_same_bits(results, plain[rank][key]), key
            assert have_same_bits(results, gpu_job.expected(rank, *key)), key
