"""Use an installed wheel without PyTorch; scripts/test_wheel.sh runs this under `gradwire nccl`."""

import os
import platform
from pathlib import Path

import gradwire
import ml_dtypes
import numpy as np

from testbed.links import loopback_bytes
from testbed.nccl.plugin import Plugin

assert platform.libc_ver() == ("glibc", "2.28"), platform.libc_ver()
assert "a target" in gradwire._core.__file__
assert gradwire.load("arrays.gw")["weight"].sum() == 4096

gradients = np.random.default_rng(0).normal(0, 0.02, 2**20).astype(ml_dtypes.bfloat16)
assert gradwire.decompress(gradwire.compress(gradients)).tobytes() == gradients.tobytes()

path = Path(os.environ["NCCL_ENV_PLUGIN"])
assert path == Path.cwd() / "a target/libexec/gradwire/libnccl-net-gradwire.so", path
plugin, received = Plugin(path), np.zeros_like(gradients)
sender, receiver = plugin.connect_to_itself()
before = loopback_bytes()
requests = [plugin.receive(receiver, received), plugin.send(sender, gradients)]
while requests:
    requests = [request for request in requests if plugin.test(request) is None]
share = (loopback_bytes() - before) / gradients.nbytes
assert received.tobytes() == gradients.tobytes()
assert 0.5 < share < 0.8, share
print(
    f"On {platform.machine()} with glibc 2.28 and Python {platform.python_version()}, the plugin "
    f"sent {share:.0%} of the bytes and changed no bit."
)
