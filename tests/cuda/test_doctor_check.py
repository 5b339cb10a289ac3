"""The doctor's --nccl under torchrun, on the real NCCL."""

import json
import re
import subprocess
from pathlib import Path

import pytest
from gradwire.doctor.job import Job
from gradwire.doctor.nccl.traffic import share_of_bytes
from nccl.jobs import CLI
from nccl.other_plugins import build_plugin

from testbed.nccl.ranks import join
from testbed.nccl.torchrun import torchrun

SCRIPT = [Path(__file__).with_name("doctor_job.py"), "--nccl=fsdp"]
SCRIPT += ["--parameters=1M", "--dtype=autocast", "--step-ms=1"]
NEVER = {"GRADWIRE_NCCL_COMPRESS": "never", "GRADWIRE_NCCL_FORCE": "1"}


def doctor(hosts, folder, variables, options=(), command=(), per_host=1):
    prefixes = [[*prefix, *command] for prefix in hosts.prefixes or [[], []]]
    variables = NEVER | hosts.variables | variables
    return torchrun([*SCRIPT, *options], prefixes, per_host, variables, folder, timeout=600)[0]


@pytest.mark.parametrize("per_host", [1, pytest.param(2, marks=pytest.mark.exhaustive)])
def test_the_check_covers_every_form_and_finds_equal_bits(two_hosts, tmp_path, per_host):
    budget = {"GRADWIRE_NCCL_HISTORY": "200MB", "GRADWIRE_NCCL_FORCE": "0"}
    budget |= build_plugin(tmp_path / "libnccl-net.so", devices=0)
    log = doctor(two_hosts(), tmp_path, budget, ["--json"], [CLI, "nccl", "--"], per_host)
    found, _ = json.JSONDecoder().raw_decode(log, log.index("{\n"))
    assert found["faults"] == []
    assert not found["is_rehearsal"]
    assert len(re.findall(r"\(run \d of 4\)\n    (measuring the link|\d+ of 27: )", log)) == 4
    assert [timing["wrong_ranks"] for timing in found["timings"]] == [[]] * 27
    assert found["prediction"]["history_budget"] == 200_000_000
    # The weights are in bf16, although the gradients are in f32.
    assert found["prediction"]["history_bytes"] == 2 * (1 - 0.5 / per_host) * 2_000_000
    assert len(found["checked_shares"]) == len(found["nodes"])
    for shares in found["checked_shares"]:
        forms = {form for form, share in shares.items() if share > 0.01}
        assert forms == {"references", "deltas", "compressed"}
        if per_host == 1:  # Only the frozen weights recur, which are up to a tenth of the bytes.
            assert shares["references"] <= 0.1


def test_on_one_machine_the_check_goes_through_the_plugin(tmp_path):
    (log,) = torchrun([*SCRIPT, "--json", "--ranks=12"], [[]], 2, {}, tmp_path, timeout=600)
    found, _ = json.JSONDecoder().raw_decode(log, log.index("{\n"))
    assert found["is_rehearsal"]
    assert [timing["differences"] for timing in found["timings"]] == [{}] * 27
    for (shares,) in (found["shares"], found["checked_shares"]):
        assert {"references", "deltas", "compressed"} <= set(shares)
    expected = share_of_bytes(Job(1, "autocast", 0), "fsdp", 12)
    assert found["prediction"]["bytes_share"] == pytest.approx(expected, abs=0.005)
    assert (found["ranks"], found["predicted_ranks"]) == (2, 12)
    assert "gradwire nccl --rehearse --" in found["advice"]


@pytest.mark.exhaustive
def test_dockers_default_shared_memory_is_named(tmp_path):
    mount = 'mount -t tmpfs -o size=64m shm /dev/shm && exec "$@"'
    container = ["unshare", "--mount", "sh", "-c", mount, "sh"]
    if subprocess.run([*container, "true"], check=False).returncode:
        pytest.skip("needs root")
    with pytest.raises(RuntimeError, match="the job failed"):
        torchrun(SCRIPT, [container], 2, {}, tmp_path, timeout=600)
    assert "--shm-size=8g, and check again" in (tmp_path / "host0.log").read_text()


@pytest.mark.exhaustive
def test_a_cluster_predicts_only_for_its_own_ranks(two_hosts, tmp_path):
    with pytest.raises(RuntimeError, match="--ranks 12 applies only on one machine"):
        doctor(two_hosts(), tmp_path, {}, ["--ranks=12"])


def test_one_wrong_bit_fails_the_check_and_is_blamed_on_its_run(two_hosts, tmp_path):
    with pytest.raises(RuntimeError, match="the job failed"):
        doctor(two_hosts(), tmp_path, {"FAULT": "bit"})
    log = (tmp_path / "host0.log").read_text()
    assert re.findall(r"(\S+) +new values .*\d +(.*WRONG)", log) == [
        ("all-reduce", "NCCL WRONG"),
        ("broadcast", "WRONG"),
        ("all-to-all", "NCCL WRONG"),
    ]
    assert len(re.findall(r" equal$", log, re.MULTILINE)) == 24
    assert "Bits differ on ranks [1]: broadcast of " in log
    assert "NCCL without the plugin delivered wrong bits on ranks [1]: all-reduce of " in log
    assert "NCCL on its sockets with threads delivered wrong bits on ranks [1]: all-to-all" in log
    assert "Do not use the plugin: results differ." in log


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"FAULT": "crash"}, "failed with the plugin: exit status -9"),
        ({"FAULT": "hang"}, "failed with the plugin: no progress within --timeout"),
        ({"GRADWIRE_NCCL_THREADS": "many"}, "GRADWIRE_NCCL_THREADS is 'many'"),
        ({"NCCL_NET": "missing"}, "NCCL fails even without the plugin"),
    ],
    ids=["crash", "hang", "setting", "plain"],
)
def test_a_failed_run_is_reported(two_hosts, tmp_path, variables, message):
    with pytest.raises(RuntimeError, match="the job failed"):
        doctor(two_hosts(), tmp_path, variables, ["--timeout=30"])
    assert message in (tmp_path / "host0.log").read_text()


def test_a_start_that_hangs_on_the_wrong_interface_gets_a_setting_that_works(
    two_hosts, start, tmp_path
):
    if (hosts := two_hosts()).prefixes is None:
        pytest.skip("needs root and network namespaces")
    # NCCL prefers this name. Nothing answers on the link, as behind a firewall.
    for host, prefix in enumerate(hosts.prefixes):
        script = f"""ip link add ib0 up arp off type veth peer name end0; ip link set end0 up
            ip addr add 10.99.0.{host + 1}/24 dev ib0"""
        subprocess.check_call([*prefix, "sh", "-ec", script])
    with pytest.raises(RuntimeError, match="the job failed"):
        doctor(hosts, tmp_path, {}, ["--timeout=1000"], ["env", "-u", "NCCL_SOCKET_IFNAME"])
    log = (tmp_path / "host0.log").read_text()
    assert "On host0, NCCL uses ib0 (10.99.0.1), which other nodes cannot reach." in log
    value = re.search(r"Set NCCL_SOCKET_IFNAME=(\S+) on all nodes", log)[1]
    job = start([{"NCCL_SOCKET_IFNAME": value}] * 2, hosts.prefixes)
    join(job.ranks, "world")
    job.all_reduce("world", "bf16", 1000)
