"""Runs the doctor on the hosts of a benchmark."""

import json

from gradwire.doctor.job import Job
from gradwire.doctor.nccl.findings import Findings, Timing
from gradwire.doctor.nccl.runs import Run

from bench.nccl.training import Case, hosts_of
from testbed.links import INTERFACE
from testbed.nccl.torchrun import torchrun


def run_doctor(kind: str, parameters: int, dtype: str, case: Case) -> Findings:
    """Return its measurements, which do not depend on the job's computation."""
    script = ["-m", "gradwire.doctor", f"--nccl={kind}", f"--parameters={parameters}"]
    script += [f"--dtype={dtype}", "--step-ms=0", "--json"]
    variables = {**case.variables, "NCCL_SOCKET_IFNAME": INTERFACE}
    with hosts_of(case) as (prefixes, folder):
        log, _ = torchrun(script, prefixes, case.per_host, variables, folder)
    found, _ = json.JSONDecoder().raw_decode(log, log.index("{\n"))
    nodes, timings = [Run(**n) for n in found["nodes"]], [Timing(**t) for t in found["timings"]]
    return Findings(Job(**found["job"]), kind, nodes, found["ranks"], timings, found["shares"])
