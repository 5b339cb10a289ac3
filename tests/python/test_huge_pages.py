"""Large outputs ask for huge pages, since faults of small ones take longer than level 0 does."""

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = r"""
import re, gradwire, numpy as np
x = np.random.default_rng(0).integers(256, size={size}, dtype=np.uint8)
out = np.frombuffer({call}, np.uint8)
regions = re.findall(r"(?ms)^(\w+)-(\w+) .*?^VmFlags:(.*?)$", open("/proc/self/smaps").read())
middle = out.ctypes.data + out.size // 2
print(*(flags for low, high, flags in regions if int(low, 16) <= middle < int(high, 16)))
"""


@pytest.mark.skipif(
    not Path("/sys/kernel/mm/transparent_hugepage").exists(), reason="needs huge pages"
)
@pytest.mark.parametrize(
    ("call", "mebibytes", "is_advised"),
    [
        ("gradwire.compress_batch({'x': x}, level=0)", 3, False),
        ("gradwire.compress_batch({'x': x}, level=0)", 5, True),
        ("gradwire.compress(x, level=0)", 5, True),
        ("gradwire.decompress(gradwire.compress(x, level=0))", 40, True),
    ],
)
def test_an_output_from_four_mebibytes_on_is_advised(call, mebibytes, is_advised):
    # In this process, the allocator could reuse memory that NumPy has advised.
    script = SCRIPT.format(size=mebibytes << 20, call=call)
    flags = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert "wr" in flags
    assert ("hg" in flags) == is_advised
