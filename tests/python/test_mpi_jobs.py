"""Whole MPI jobs: how they end while threads exist, and which networks carry their messages."""

import json
import os
import re
import shlex
import subprocess
import time

import pytest
from mpi_jobs import LIBRARIES, compile_job, needs_open_mpi, run_job

from testbed import ROOT
from testbed.links import INTERFACE, Link, address, network, on_host

SOURCE = r"""
#include <gradwire/mpi.h>

#include <cstdlib>
#include <random>
#include <stdexcept>
#include <string>

int main(int, char** argv) {
  const std::string ending = argv[1];
  int level = 0, rank = 0;
  MPI_Init_thread(nullptr, nullptr, MPI_THREAD_FUNNELED, &level);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  std::mt19937 random(rank);
  std::normal_distribution<float> normal;
  std::vector<float> values(1 << 21);
  for (float& value : values) value = normal(random);
  const auto start = [&] {
    return gradwire::mpi::iallreduce(MPI_IN_PLACE, values.data(), values.size(), MPI_FLOAT, MPI_SUM,
                                     MPI_COMM_WORLD, {.compress = {.level = 0, .threads = 4}});
  };
  start().wait();
  gradwire::mpi::Request request = start();
  for (int poll = 0; poll < 4; ++poll) request.test();
  if (rank == 1 && ending == "exit") std::exit(7);
  if (rank == 1 && ending == "abort") MPI_Abort(MPI_COMM_WORLD, 8);
  if (rank == 1 && ending == "throw") throw std::runtime_error("nobody catches this");
  request.wait();
  if (ending == "finalize_at_exit") return std::atexit([] { MPI_Finalize(); });
  MPI_Finalize();
}
"""

pytestmark = [pytest.mark.slow, pytest.mark.mpi]


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    needs_open_mpi()
    return compile_job(tmp_path_factory.mktemp("mpi_jobs"), "job", SOURCE)


@pytest.mark.parametrize(
    ("ending", "status"),
    [("finalize", 0), ("finalize_at_exit", 0), ("exit", 7), ("abort", 8), ("throw", 134)],
)
def test_a_job_with_threads_ends_with_its_own_status(program, ending, status):
    command = ["mpirun", "--oversubscribe", "--bind-to", "none", "-n", 2, program, ending]
    done = run_job(command, {"OMPI_MCA_btl": "self,vader"})
    assert done.returncode == status, done.stderr


C_SOURCE = r"""
#define _GNU_SOURCE
#include <gradwire/mpi_allreduce.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { kCount = 20000001 }; /* This is more than a container's /dev/shm holds. */

static int maps_peer(void) {
  char line[512];
  int segments = 0;
  FILE* maps = fopen("/proc/self/maps", "r");
  while (maps && fgets(line, sizeof line, maps)) segments += strstr(line, "memfd:gradwire") != NULL;
  return segments > 1;
}

int main(int argc, char** argv) {
  int rank = 0, wrong = 0;
  MPI_Init(&argc, &argv);
  MPI_Comm_rank(MPI_COMM_WORLD, &rank);
  float* values = malloc(kCount * sizeof *values);
  for (int i = 0; i < kCount; ++i) values[i] = (float)(i % 1000 + rank);
  gradwire_mpi_allreduce(MPI_IN_PLACE, values, kCount, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
  for (int i = 0; i < kCount; ++i) wrong += values[i] != (float)(2 * (i % 1000) + 1);
  printf("%d wrong, shared %d\n", wrong, maps_peer());
  fflush(stdout);
  MPI_Barrier(MPI_COMM_WORLD);
  if (strcmp(argv[1], "kill") == 0) raise(SIGKILL);
  if (strcmp(argv[1], "once_more") == 0 && rank == 0)
    gradwire_mpi_allreduce(MPI_IN_PLACE, values, kCount, MPI_FLOAT, MPI_SUM, MPI_COMM_WORLD);
  return MPI_Finalize();
}
"""
TWO_RANKS = ["mpirun", "--oversubscribe", "--bind-to", "none", "-n", 2]


@pytest.fixture(scope="module")
def c_program(program):
    (program.parent / "sum.c").write_text(C_SOURCE)
    command = ["mpicc", "-std=c99", "-O1", "-pthread", f"-I{ROOT}/include", "sum.c", *LIBRARIES]
    subprocess.run([*command, "-lstdc++", "-lm", "-o", "sum"], cwd=program.parent, check=True)
    return program.parent / "sum"


def needs_namespaces(*kinds):
    if os.geteuid() or subprocess.run(["unshare", *kinds, "true"], check=False).returncode:
        pytest.skip("needs root and namespaces")


def test_a_killed_job_needs_no_dev_shm_and_leaves_nothing_there(c_program, tmp_path):
    needs_namespaces("--mount")
    script = 'mount -t tmpfs -o size=64k none /dev/shm && { "$@"; ls -A /dev/shm; }'
    command = ["unshare", "--mount", "sh", "-c", script, "sh", *TWO_RANKS, c_program, "kill"]
    variables = {"OMPI_MCA_btl": "self,tcp", "OMPI_MCA_btl_tcp_if_include": "lo"}
    done = run_job(command, variables | {"TMPDIR": str(tmp_path)})
    assert done.stdout == 2 * "0 wrong, shared 1\n", done.stderr


def test_ranks_that_cannot_see_each_others_memory_send_messages(c_program):
    """Both ranks have the same process number there, so each would find its own memory."""
    needs_namespaces("--pid", "--fork", "--mount-proc")
    command = [*TWO_RANKS, "unshare", "--pid", "--fork", "--mount-proc", c_program, "finalize"]
    done = run_job(command, {"OMPI_MCA_btl": "self,tcp", "OMPI_MCA_btl_tcp_if_include": "lo"})
    assert (done.returncode, done.stdout) == (0, 2 * "0 wrong, shared 0\n"), done.stderr


def test_a_rank_that_has_called_finalize_is_noticed(c_program):
    done = run_job([*TWO_RANKS, c_program, "once_more"], {"OMPI_MCA_btl": "self,vader"})
    assert done.returncode not in (0, 124)
    assert "rank 1 has finished without making this call" in done.stderr


UCX_SOURCE = r"""
#include <gradwire/averager.h>

#include <iostream>

int main(int, char** argv) {
  int level = 0;
  MPI_Init_thread(nullptr, nullptr, argv[1][0] == 'm' ? MPI_THREAD_MULTIPLE : MPI_THREAD_SERIALIZED,
                  &level);
  gradwire::mpi::GradientAverager averager(MPI_COMM_WORLD, {{.name = "w", .shape = {100000}}});
  auto gradient = averager.shared_buffer();
  averager.begin(gradient);
  averager.finish();
  for (const std::string& warning : averager.take_warnings()) std::cout << warning << '\n';
  MPI_Finalize();  // The averager outlives it.
}
"""


def test_no_thread_is_started_for_a_single_threaded_ucx_worker(program):
    about = subprocess.check_output(["ompi_info", "--parsable"], text=True)
    release = re.search(r"ompi:version:full:(\d+)\.(\d+)\.(\d+)", about).groups()
    if "mca:pml:ucx" not in about or tuple(map(int, release)) >= (4, 1, 7):
        pytest.skip("needs Open MPI before 4.1.7 with UCX")
    job = compile_job(program.parent, "ucx", UCX_SOURCE)
    ucx = {"OMPI_MCA_pml": "ucx", "OMPI_MCA_pml_ucx_tls": "any", "OMPI_MCA_btl": "self"}
    ucx |= {"OMPI_MCA_pml_ucx_devices": "any", "UCX_TLS": "posix,self"}
    for level, variables, warns in [
        ("serial", ucx, True),
        ("multi", ucx, False),
        ("serial", {}, False),
    ]:
        done = run_job([*TWO_RANKS, job, level], {"OMPI_MCA_btl": "self,vader"} | variables)
        assert done.returncode == 0, done.stderr
        assert ("needs MPI_THREAD_MULTIPLE" in done.stdout) if warns else not done.stdout


def add_second_network(spaces, device):
    commands = [f"-n {spaces[0]} link add {device} type veth peer name {device} netns {spaces[1]}"]
    for host, space in enumerate(spaces):
        commands.append(f"-n {space} addr add 10.97.0.{host + 1}/24 dev {device}")
        commands.append(f"-n {space} link set {device} up")
    for command in commands:
        subprocess.run(["ip", *command.split()], check=True)


def link_state(space, device):
    text = subprocess.check_output(["ip", "-n", space, "-json", "-stats", "link", "show", device])
    return json.loads(text)[0]


def wait_until_running(spaces, devices):
    """Linux may take a second to report that a new link is connected."""
    for _ in range(600):
        if all(link_state(s, device)["operstate"] == "UP" for s in spaces for device in devices):
            return
        time.sleep(0.1)
    pytest.fail("the links did not come up")


def carried_bytes(space, device):
    counters = link_state(space, device)["stats64"]
    return counters["tx"]["bytes"] + counters["rx"]["bytes"]


@pytest.mark.parametrize("slow", [INTERFACE, "link1"])
def test_the_faster_of_two_networks_carries_most_bytes(program, tmp_path, slow):
    """Open MPI reads the speeds from real adapters, and is told them here."""
    if os.geteuid() or subprocess.run(["unshare", "--net", "true"], check=False).returncode:
        pytest.skip("needs root and network namespaces")
    speeds = {INTERFACE: 2500, "link1": 2500} | {slow: 250}
    variables = {f"OMPI_MCA_btl_tcp_bandwidth_{name}": str(mbit) for name, mbit in speeds.items()}
    variables |= {"OMPI_MCA_btl": "self,tcp", "OMPI_MCA_rtc": "^hwloc", "TMPDIR": str(tmp_path)}
    with network(Link.parse("10gbit"), 2) as spaces:
        add_second_network(spaces, "link1")
        wait_until_running(spaces, speeds)
        shell = tmp_path / "enter"
        shell.write_text(f'#!/bin/sh\nshift\nexec {shlex.join(on_host(spaces[1], 1))} sh -c "$*"\n')
        shell.chmod(0o755)
        options = ["--mca", "plm_rsh_agent", shell, "--bind-to", "none"]
        options += ["-H", f"{address(0)},{address(1)}"]
        done = run_job([*on_host(spaces[0], 0), "mpirun", *options, program, "finalize"], variables)
        assert done.returncode == 0, done.stderr
        carried = {name: carried_bytes(spaces[0], name) for name in speeds}
    # Two calls send over 6 MiB in each direction. By speed, the slow network gets 9% of that, plus
    # the short first part of each message.
    assert sum(carried.values()) > 4 * 6 * 2**20
    assert carried[slow] < 0.25 * sum(carried.values())
