"""The doctor's --nccl under torchrun, on the real NCCL."""

import json
from pathlib import Path

import pytest
from nccl.jobs import CLI

from testbed.nccl.torchrun import torchrun

SCRIPT = [Path(__file__).with_name("doctor_job.py"), "--nccl=fsdp"]
SCRIPT += ["--parameters=1M", "--dtype=bf16", "--step-ms=1"]
ALWAYS = {"GRADWIRE_NCCL_COMPRESS": "always", "GRADWIRE_NCCL_FORCE": "1"}


def doctor(hosts, folder, variables, options=(), command=(), per_host=1):
    prefixes = [[*prefix, *command] for prefix in hosts.prefixes or [[], []]]
    variables = ALWAYS | hosts.variables | variables
    return torchrun([*SCRIPT, *options], prefixes, per_host, variables, folder, timeout=600)[0]


@pytest.mark.parametrize("per_host", [1, 2])
def test_the_check_covers_every_form_and_finds_equal_bits(two_hosts, tmp_path, per_host, request):
    if per_host > 1:
        request.getfixturevalue("sweep")
    budget = {"GRADWIRE_NCCL_HISTORY": "200MB"}
    log = doctor(two_hosts(), tmp_path, budget, ["--json"], [CLI, "nccl", "--"], per_host)
    found, _ = json.JSONDecoder().raw_decode(log, log.index("{\n"))
    assert found["faults"] == []
    assert [timing["wrong_ranks"] for timing in found["timings"]] == [[]] * 27
    assert found["prediction"]["history_budget"] == 200_000_000
    for node in found["nodes"]:
        # New bf16 values shrink to two thirds, and recurring ones further.
        assert node["record"]["wire_bytes"] < 0.68 * node["record"]["sent_bytes"]
    for shares in found["shares"]:
        forms = {form for form, share in shares.items() if share > 0.01}
        assert forms == {"references", "deltas", "compressed"}
        if per_host == 1:  # Only the frozen weights recur, which are up to a tenth of the bytes.
            assert shares["references"] <= 0.1


def test_one_wrong_bit_fails_the_check(two_hosts, tmp_path):
    with pytest.raises(RuntimeError, match="the job failed"):
        doctor(two_hosts(), tmp_path, {"FAULT": "bit"})
    log = (tmp_path / "host0.log").read_text()
    assert log.count("WRONG") == 1
    assert "Bits differ on ranks [1]: broadcast of 524,288 new values." in log
    assert "Do not use the plugin: results differ." in log


@pytest.mark.usefixtures("sweep")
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


@pytest.mark.usefixtures("sweep")
def test_a_plugin_that_stands_back_is_not_advised(two_hosts, tmp_path):
    log = doctor(two_hosts(), tmp_path, {"NCCL_NET_PLUGIN": "cloud", "GRADWIRE_NCCL_FORCE": "0"})
    assert "NCCL_NET_PLUGIN selects 'cloud'" in log
    assert "these nodes keep their own transport" in log
