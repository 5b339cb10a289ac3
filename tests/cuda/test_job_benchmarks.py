import subprocess
import sys

import pytest

from testbed import ROOT


@pytest.mark.usefixtures("sweep")
def test_the_benchmark_of_jobs_leaves_out_the_first_steps(two_hosts, tmp_path):
    if two_hosts().prefixes is None:
        pytest.skip("needs root and network namespaces")
    command = [sys.executable, "-m", "bench.nccl.jobs", "--model=small", "--jobs=lora"]
    subprocess.run([*command, f"--output={tmp_path}/jobs.md"], cwd=ROOT, check=True)
    lines = (tmp_path / "jobs.md").read_text().splitlines()
    plain, coded = (line.strip("| ").split(" | ") for line in lines if line.startswith("| FSDP2"))
    assert plain[-1] == coded[-1] == "yes"
    assert float(coded[4]) < 0.1  # The first step alone would add 0.13 to a mean of five.
