"""The fields of the plugin's JSON record, with their types."""

import json
import os
import subprocess
import sys

from cli_testing import ROOT, TOOL
from compatibility.releases import FOLDER

JOB = [sys.executable, FOLDER / "plugin_job.py"]
NODE = {
    "PATH": os.environ["PATH"],
    "PYTHONPATH": str(ROOT),
    "NCCL_IB_DISABLE": "1",
    "NCCL_SOCKET_IFNAME": "lo",
}


def last_record():
    variables = NODE | {"GRADWIRE_NCCL_REPORT": "json", "RANK": "0"}
    command = [TOOL, "nccl", "--", *JOB]
    done = subprocess.run(command, env=variables, capture_output=True, check=True, timeout=60)
    return json.loads(done.stderr.splitlines()[-1])


def record_fields():
    """Run a small job, and return the type of each field of its last record, by its path."""
    # A few in a hundred such jobs never fill the link, which leaves its rate null by design.
    for _ in range(10):
        record = last_record()
        if record["link"]["bytes_per_s"] is not None:
            break
    return dict(fields_of(record, []))


def fields_of(value, path):
    if not isinstance(value, dict):
        yield ".".join(path), type(value).__name__
        return
    # The keys of these objects are the reasons that happen to apply.
    has_reasons = path[-1:] in (["losses"], ["causes"])
    for key, inner in value.items():
        yield from fields_of(inner, [*path, "*" if has_reasons else key])
