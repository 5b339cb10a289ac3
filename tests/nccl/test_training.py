"""Unmodified jobs under `gradwire nccl -- torchrun` have the results of NCCL's own sockets."""

from pathlib import Path

import pytest
from nccl.jobs import CLI, SOCKET, install_once, share_in

from bench.nccl.ranks import RELEASE, networks
from bench.nccl.torchrun import torchrun
from bench.nccl.training import JOBS, SCRIPT
from bench.nccl.training.results import load, outcome

IN_CI = ["ddp", "full", "zero3"]


def launch(hosts, per_host, network, script, folder):
    install_once(RELEASE)
    command, variables = [], SOCKET
    if network == "gradwire":  # The link is so fast that the plugin must be told to code.
        command, variables = [CLI, "nccl", "--force", "--"], {"GRADWIRE_NCCL_COMPRESS": "always"}
    prefixes = [[*prefix, *command] for prefix in hosts.prefixes or [[], []]]
    logs = torchrun(script, prefixes, per_host, variables | hosts.variables, folder, timeout=600)
    assert all(networks(log) == {network} for log in logs)
    return logs


def compare(hosts, per_host, jobs, options, tmp_path):
    """Check that the results are equal, and return the plugin's logs."""
    folders = [tmp_path / "Socket", tmp_path / "gradwire"]
    for folder in folders:
        folder.mkdir()
        logs = launch(hosts, per_host, folder.name, [SCRIPT, folder, *jobs, *options], folder)
    for job in jobs:
        plain, coded = (load(folder, job, 2 * per_host) for folder in folders)
        assert outcome(coded) == outcome(plain), job
        assert any(len(set(result.losses)) > 1 for result in plain), job
        if hosts.prefixes:  # Loopback also counts the bytes of other programs.
            assert coded[0].bytes_per_step < 0.8 * plain[0].bytes_per_step, job
    return logs


def test_a_sharded_fine_tuning_sends_fewer_bytes(two_hosts, tmp_path):
    logs = compare(two_hosts(), 1, ["full"], ["--steps=8"], tmp_path)
    assert all(share_in(log) < 0.7 for log in logs)


def test_ddp_fsdp2_and_zero_3_on_two_hosts_of_two_ranks(two_hosts, tmp_path):
    compare(two_hosts(), 2, IN_CI, ["--steps=6", "--interrupt"], tmp_path)


@pytest.mark.usefixtures("sweep")
def test_the_other_jobs_on_two_hosts_of_two_ranks(two_hosts, tmp_path):
    jobs = [job for job in JOBS if job not in IN_CI]
    compare(two_hosts(), 2, jobs, ["--steps=6", "--interrupt"], tmp_path)


@pytest.mark.usefixtures("sweep")
def test_the_backends_operations_have_the_results_of_gloo(two_hosts, tmp_path):
    script = Path(__file__).with_name("operations_job.py")
    logs = launch(two_hosts(), 2, "gradwire", [script], tmp_path)
    assert "".join(logs).count("all results are equal") == 4
