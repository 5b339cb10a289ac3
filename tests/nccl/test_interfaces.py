"""The plugin uses the interfaces that NCCL's socket transport would use."""

import subprocess

import pytest
from nccl.jobs import TIMEOUT_S
from networks.comparison import run
from networks.scenario import Fault, Link, Scenario

FIRST = Link("eth0", ["4", "4"])
SCENARIOS = {
    "a restart without a carrier": {"links": [FIRST], "faults": {3: Fault("carrier", 1, 1)}},
    "a link-local port on one host": {"links": [FIRST, Link("eth1", ["4", ""])]},
    "link-local ports with different indices": {
        "links": [FIRST, Link("eth1", ["", ""], has_same_index=False)]
    },
}


@pytest.mark.parametrize("name", SCENARIOS)
def test_a_job_survives(name, tmp_path):
    if subprocess.run(["unshare", "--net", "true"], capture_output=True).returncode:
        pytest.skip("needs root and network namespaces")
    variables = {"GRADWIRE_NCCL_TIMEOUT": str(TIMEOUT_S)}
    scenario = Scenario("nccl", [0, 1], variables=variables, **SCENARIOS[name])
    outcome = run(scenario, True, tmp_path / "job", TIMEOUT_S)
    assert not outcome.error
    assert len(set(outcome.results)) == 1
