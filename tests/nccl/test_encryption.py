"""The plugin leaves the job to a build of NCCL that can encrypt its sockets."""

import shutil
import subprocess

import pytest
from nccl.jobs import CLI, NEWEST, gradwire, install_once

from testbed.nccl.ranks import PLUGIN, environment, join, library

COMMAND = [CLI, "nccl", "--"]
REFUSAL = "the NCCL plugin is not used: this build of NCCL can encrypt its sockets"
#: A program that has NCCL linked in, and so exports none of its functions.
STATIC_PROGRAM = """
#include <dlfcn.h>
const char messages[] = MESSAGES;
static void logger(int level, long flags, const char *file, int line, const char *format, ...) {}
int main(int count, char **arguments) {
  int (**table)(void *) = dlsym(dlopen(arguments[1], RTLD_NOW), "ncclNetPlugin_v6");
  return table[1](logger);
}
"""


@pytest.fixture(scope="module")
def able():
    """NVIDIA's wheel without the warning that only builds without TLS have."""
    install_once(NEWEST)
    original = library(NEWEST).read_bytes()
    warning = b"NCCL was built without TLS support"
    assert warning in original, "NVIDIA's wheels can now encrypt; update SECURITY.md"
    copy = library(release := f"{NEWEST}-tls")
    copy.parent.mkdir(parents=True, exist_ok=True)
    copy.write_bytes(original.replace(warning, b"x" * len(warning)))
    yield release
    shutil.rmtree(copy.parents[3])


def run(start, release, variables, prefix, network):
    """Sum on two ranks over that network, and return how often each has refused."""
    job = start([variables] * 2, [prefix] * 2, release=release)
    join(job.ranks, "world")
    job.all_reduce("world", "bf16", 10_000)
    job.finish(network)
    return [rank.log().count(f"] {REFUSAL}") for rank in job.ranks]


@pytest.mark.parametrize(
    ("variables", "prefix"),
    [({}, COMMAND), ({}, [CLI, "nccl", "--force", "--"]), ({"NCCL_NET": "Socket"}, COMMAND)],
    ids=["default", "forced", "sockets"],
)
def test_all_ranks_keep_the_sockets_of_a_build_that_can_encrypt(start, able, variables, prefix):
    assert run(start, able, variables, prefix, "Socket") == [1, 1]


def test_they_also_do_so_without_the_command(start, able):
    assert run(start, able, gradwire(), [], "Socket") == [1, 1]


def test_clear_text_can_be_allowed(start, able):
    assert run(start, able, {"GRADWIRE_NCCL_CLEARTEXT": "on"}, COMMAND, "gradwire") == [0, 0]


def test_nvidias_wheel_gets_the_plugin(start):
    assert run(start, NEWEST, {}, COMMAND, "gradwire") == [0, 0]


@pytest.mark.parametrize(
    ("messages", "is_refused"),
    [
        ("ncclCommInitRank", False),
        ("ncclSetEncryption", True),
        ("ncclSetEncryption NCCL was built without TLS support", False),
    ],
)
def test_a_statically_linked_build_is_recognized(tmp_path, messages, is_refused):
    command = ["cc", f'-DMESSAGES="{messages}"', "-x", "c", "-", "-o", tmp_path / "job", "-ldl"]
    subprocess.run(command, input=STATIC_PROGRAM, text=True, check=True)
    variables = environment(0, {"GRADWIRE_NCCL_FORCE": "1"})
    job = subprocess.run(
        [tmp_path / "job", PLUGIN], env=variables, capture_output=True, text=True, check=False
    )
    assert (job.returncode != 0, REFUSAL in job.stderr) == (is_refused, is_refused)
