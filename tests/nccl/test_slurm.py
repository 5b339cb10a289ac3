"""The command under a real Slurm. `make test-nccl-all` installs it."""

import json
import os
import re
import shutil
import subprocess
import sys

import pytest
from nccl.jobs import CLI, install_once

from testbed import ROOT, slurm
from testbed.links import INTERFACE
from testbed.nccl.ranks import RELEASE

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.skipif(
        os.geteuid() != 0 or not shutil.which("slurmctld"), reason="needs root and Slurm"
    ),
]
#: Each task is a rank of NCCL with the variables that it was started with.
PROGRAM = f"""#!{sys.executable}
import os, pathlib, time
from testbed.nccl.ranks import Rank
index = int(os.environ.get("OMPI_COMM_WORLD_RANK") or os.environ["SLURM_PROCID"])
with Rank(index, pathlib.Path(f"rank{{index}}.log"), os.environ, timeout=60) as rank:
    if index == 0:
        os.symlink(rank.ask("id"), "id")
    while not os.path.islink("id"):
        time.sleep(0.1)
    rank.ask(f"init world {{os.readlink('id')}} {{index}} 2")
    for command in ["zeros sum 400000", "all_reduce world sum f32", "run", "destroy world"]:
        rank.ask(command)
    rank.finish()
"""
MPIRUN = "mpirun --allow-run-as-root --map-by node --bind-to none"


@pytest.fixture(scope="module")
def login(tmp_path_factory):
    install_once(RELEASE)
    with slurm.cluster(tmp_path_factory.mktemp("slurm")) as prefix:
        yield prefix


@pytest.mark.parametrize(
    "line",
    [
        "srun {size} {prefix} program",
        "{prefix} srun {size} program",
        "{prefix} sbatch {size} --wait --wrap 'export NCCL_NET=Socket; srun program'",
        f"salloc {{size}} {{prefix}} {MPIRUN} program",
        f"salloc {{size}} {{prefix}} {MPIRUN} --path bin elsewhere",
    ],
)
def test_a_job_starts_with_the_prefix_and_the_next_one_is_without_the_plugin(login, tmp_path, line):
    (tmp_path / "program").write_text(PROGRAM)
    (tmp_path / "program").chmod(0o755)
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/elsewhere").symlink_to("../program")
    variables = os.environ | {"PYTHONPATH": str(ROOT), "NCCL_SOCKET_IFNAME": INTERFACE}
    variables |= {"GRADWIRE_NCCL_REPORT": "JSON", "GRADWIRE_NCCL_HISTORY": "10%"}
    # The plugin answers to the name that the job asks for. NCCL's own "Socket" has a capital.
    plugin = "socket" if "NCCL_NET=Socket" in line else "gradwire"
    for prefix, network in [(f"{CLI} nccl --", plugin), ("", "Socket")]:
        command = [*login, "sh", "-c", line.format(size="-N2 -n2 --mem=1000", prefix=prefix)]
        subprocess.run(command, cwd=tmp_path, env=variables, check=True, timeout=120)
        (tmp_path / "id").unlink()
        for rank in range(2):
            log = (tmp_path / f"rank{rank}.log").read_text()
            assert f"Using network {network}" in log
            if prefix:
                record = json.loads(re.findall(r'\{"gradwire":.*', log)[-1])
                assert record["node"]["total"]["sent_bytes"] >= 400_000
                assert record["history"]["budget"]["bytes"] == 100 * 2**20
