"""Default limits admit what gradwire writes, and the tool's memory follows the largest tensor."""

import os
import resource
import subprocess
import sys

import numpy as np
import pytest
from cli_testing import TOOL, entry, model, run, safetensors
from reference.build_codes import varint

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="Linux's memory accounting")

# A child inherits its parent's peak, so a small process has to start the tool.
PEAK = """import os, sys
_, status, usage = os.wait4(os.posix_spawn(sys.argv[1], sys.argv[1:], os.environ), 0)
sys.exit(str(usage.ru_maxrss) if status == 0 else "failed")"""


def zeros(path, count, size):
    """A sparse file."""
    entries = {str(i): entry("F64", [size // 8], i * size, (i + 1) * size) for i in range(count)}
    os.truncate(path, path.write_bytes(safetensors(entries, b"")) + count * size)


@pytest.mark.slow
def test_the_most_compressible_file_above_1_gib_opens_or_the_writer_says_how(tmp_path):
    source, packed = tmp_path / "zeros.safetensors", tmp_path / "zeros.gw"
    zeros(source, 33, 32 << 20)
    run("compress", source, "--level", 0, "-o", packed)
    run("verify", packed)
    command = [TOOL, "compress", source, "--level", "0", "--no-checksum", "-fo", packed]
    advice = subprocess.run(command, capture_output=True, text=True, check=True).stderr.split()[-2:]
    run("verify", packed, code=5)
    run("verify", packed, *advice)
    source.unlink()


@pytest.mark.parametrize("tensor_bytes", [1 << 20, 48 << 10])
def test_memory_does_not_grow_with_the_file(tmp_path, tensor_bytes):
    size = 96 << 20
    zeros(tmp_path / "m.safetensors", size // tensor_bytes, tensor_bytes)
    for command in (
        "compress m.safetensors --method none -o m.gw",
        f"decompress m.gw -o {os.devnull}",
        "delta m.safetensors m.safetensors -o d.gw",
        "delta --chain store m.safetensors",
        "verify store",
    ):
        done = subprocess.run(
            [sys.executable, "-ISc", PEAK, TOOL, *command.split()],
            cwd=tmp_path,
            capture_output=True,
            check=False,
        )
        assert int(done.stderr) * 1024 < 0.75 * size, command
    (tmp_path / "m.gw").unlink()


@pytest.mark.slow
def test_large_files_and_pipes_give_the_same_archive(tmp_path):
    x = np.random.default_rng(0).integers(0, 2**63, 3 << 17)
    source = model({str(i): x + i for i in range(7)})  # more than the buffers hold
    packed = run("compress", "-", "--level", 0, stdin=source).stdout
    run("compress", "-", "--level", 0, "--threads", 2, "-o", tmp_path / "x.gw", stdin=source)
    assert (tmp_path / "x.gw").read_bytes() == packed
    assert run("decompress", "-", stdin=packed).stdout == source


def test_a_frame_that_claims_more_than_the_memory_cap_is_refused():
    # 2 GiB of u8 in constant chunks, which the ratio of 32,768 alone would allow.
    tensor = bytes([8, 1]) + varint(2**31) + b"\0" + varint(65536) + b"\0\0"
    sections = {1: tensor, 7: b"\2\0" * 2**15, 8: b"", 9: bytes(16)}
    body = b"".join(bytes([i]) + varint(len(data)) + data for i, data in sections.items())
    done = subprocess.run(
        [TOOL, "verify", "-"],
        input=b"GRDW\0\1\0\0" + varint(len(body)) + body,
        capture_output=True,
        check=False,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (1 << 28, 1 << 28)),
    )
    assert done.returncode == 5, done.stderr
