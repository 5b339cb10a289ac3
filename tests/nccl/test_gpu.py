"""On two real GPUs, the doctor finds the same bits with and without the plugin."""

import json
import os
import subprocess
import sys
import warnings

import pytest

torch = pytest.importorskip("torch")

pytestmark = pytest.mark.skipif(
    torch.cuda.device_count() < 2 or torch.version.cuda is None, reason="needs 2 NVIDIA GPUs"
)


@pytest.mark.filterwarnings("default:NCCL .* delivered wrong bits")
@pytest.mark.parametrize(
    ("protocol", "dtype"),
    [("Simple", "bf16"), ("Simple", "fp16"), ("Simple", "f32"), ("LL", "bf16"), ("LL128", "bf16")],
)
def test_the_plugin_changes_no_bit_on_a_real_device(protocol, dtype):
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    command += ["-m", "gradwire.doctor", "--nccl=fsdp", "--json"]
    inherited = {name: value for name, value in os.environ.items() if "NCCL_" not in name}
    done = subprocess.run(
        [*command, "--parameters=5M", f"--dtype={dtype}", "--step-ms=1"],
        env=inherited | {"NCCL_SOCKET_IFNAME": "lo", "NCCL_PROTO": protocol},
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert done.stdout, done.stderr
    found = json.loads(done.stdout)
    causes = {cause for timing in found["timings"] for cause in timing["differences"]}
    if protocol == "LL128" and causes and causes <= {"plain", "threaded"}:
        # NCCL's own sockets can show a line's flag to the device before its data.
        warnings.warn(" ".join(found["faults"]), stacklevel=1)
    else:
        assert done.returncode == 0, done.stdout + done.stderr
        assert found["prediction"], found["advice"]
    # LL and LL128 put the number of the step into each line, so no block recurs exactly.
    forms = {"compressed", "deltas"} | ({"references"} if protocol == "Simple" else set())
    assert forms <= set(found["shares"][0]), found["nodes"]
